//! A registered handler, with what was prepared for it at the start.

use std::sync::{Arc, Once};

use inbox_core::{ConsumerName, HandlerOn, HandlerSpec, InboxDatabase};

use super::attempts::Attempts;
use super::recovery::Recovery;
use super::retry::RetryPolicy;
use super::sharing::Sharing;
use super::subscriber::{Subscriber, listens_to, takes_type};
use crate::observe::Counters;

pub(crate) struct Registered<Db: InboxDatabase> {
    pub(crate) consumer: ConsumerName,
    /// Its consumer's lane in the queue.
    pub(crate) lane: usize,
    pub(crate) spec: HandlerSpec,
    pub(crate) function: Box<dyn HandlerOn<Db>>,
    /// The text that begins its transactions.
    pub(crate) begin: Arc<str>,
    /// The same with a short claim timeout, for when a client or all other workers wait.
    pub(crate) begin_impatient: Arc<str>,
    pub(crate) retry: RetryPolicy,
    pub(crate) attempts: Attempts,
    pub(crate) recovery: Recovery,
    pub(crate) sharing: Sharing,
    pub(crate) counters: Arc<Counters>,
    /// Its consumer.
    pub(crate) subscriber: Arc<Subscriber>,
    /// For the warning that its `order_by` has found nothing.
    pub(crate) first_without_key: Once,
}

/// The one handler of a message that waited in the database for a consumer. Its source only decides among several,
/// because it may have been renamed or removed since.
pub(crate) fn handler_of_row<'h, Db: InboxDatabase>(
    handlers: &'h [Arc<Registered<Db>>],
    consumer: &str,
    source: &str,
    type_name: Option<&str>,
) -> Option<&'h Arc<Registered<Db>>> {
    handlers
        .iter()
        .filter(|handler| handler.spec.consumer == consumer && takes_type(&handler.spec, type_name))
        .max_by_key(|handler| listens_to(&handler.spec, source))
}
