//! A registered handler, with what was prepared for it at the start.

use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Once};

use inbox_core::{ConsumerName, HandlerOn, HandlerSpec};

use super::attempts::Attempts;
use super::retry::RetryPolicy;
use super::sharing::Sharing;
use super::subscription::SubscriptionCounter;
use crate::db::InboxDatabase;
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
    pub(crate) sharing: Sharing,
    pub(crate) counters: Arc<Counters>,
    pub(crate) subscriptions: Vec<SubscriptionCounter>,
    /// For the warning that its `order_by` has found nothing.
    pub(crate) first_without_key: Once,
}

impl<Db: InboxDatabase> Registered<Db> {
    /// Counts a delivery for the subscription that it matches.
    pub(crate) fn count_delivery(&self, source: &str, type_name: Option<&str>) {
        let mut counters = self.subscriptions.iter();
        if let Some(counter) = counters.find(|one| one.subscription.matches(source, type_name)) {
            counter.deliveries.fetch_add(1, Relaxed);
        }
    }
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

/// Returns `true` if a handler takes messages from this source.
pub(crate) fn listens_to(spec: &HandlerSpec, source: &str) -> bool {
    spec.from.is_empty() || spec.from.contains(&source)
}

/// Returns `true` if a handler takes messages of this type.
pub(crate) fn takes_type(spec: &HandlerSpec, type_name: Option<&str>) -> bool {
    spec.on.is_empty() || type_name.is_some_and(|name| spec.on.contains(&name))
}
