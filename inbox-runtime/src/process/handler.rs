//! A registered handler, with the values that were prepared for it at startup.

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::SystemTime;

use inbox_core::__internal::{ConsumerName, HandlerOn, HandlerSpec, Hooks, Isolation};
use inbox_core::MessageId;

use super::attempts::Attempts;
use super::connection::Turnstiles;
use super::sharing::Sharing;
use crate::db::{Begin, ClaimKey, InboxDatabase, LeasedRow, RowKind};
use crate::observe::Counters;
use crate::settings::{RetryPolicy, SubscriptionCounter};

pub(crate) struct Registered<Db: InboxDatabase> {
    pub(crate) consumer: ConsumerName,
    pub(crate) spec: HandlerSpec,
    pub(crate) function: Box<dyn HandlerOn<Db>>,
    /// Includes the builder's middleware.
    pub(crate) hooks: Hooks<Db>,
    /// Whether even a first delivery must see a parked copy, and a dead letter that commits during its claim. Steps leave
    /// other copies much time for that, and a dead-letter hook has committed the failure.
    pub(crate) always_reads_history: bool,
    /// The options of its transactions.
    pub(crate) begin: Begin,
    /// The options of a pass's first claim. That of a handler with steps is a trial, and so has the inbox's own level.
    pub(crate) begin_first: Begin,
    /// The same with a short claim timeout, for when a caller or all other workers are waiting.
    pub(crate) begin_short_timeout: Begin,
    pub(crate) retry: RetryPolicy,
    pub(crate) attempts: Attempts,
    pub(crate) sharing: Sharing,
    /// The number of workers that it shares with its consumer's other handlers of the same kind.
    pub(crate) workers: usize,
    pub(crate) turnstiles: Turnstiles,
    /// The number of its futures from `after_commit` that have not finished.
    pub(crate) after_commit: tokio::sync::watch::Sender<usize>,
    /// Applies the consumer's concurrency to the transactions after steps, for which the queue counts only calls.
    /// All handlers of the consumer share it.
    pub(crate) session_share: Option<Arc<tokio::sync::Semaphore>>,
    pub(crate) counters: Arc<Counters>,
    pub(crate) subscriptions: Vec<SubscriptionCounter>,
}

impl<Db: InboxDatabase> Registered<Db> {
    pub(crate) fn key<'a>(
        &'a self,
        id: &'a MessageId,
        created_at: Option<SystemTime>,
    ) -> ClaimKey<'a> {
        ClaimKey {
            consumer: self.consumer.as_str(),
            message_id: id.stored(),
            created_at,
        }
    }

    /// Returns `true` if the handler's transaction marks this row as done. Serializable transactions would all conflict
    /// on the table's indexes, so they only lock their rows, which are marked when their leases end.
    pub(crate) fn marks_done(&self, row: &LeasedRow) -> bool {
        matches!(row.kind, RowKind::Stored(_)) && self.begin.isolation != Isolation::Serializable
    }

    /// Counts a delivery for the subscription that it matches.
    pub(crate) fn count_delivery(&self, source: &str, type_name: Option<&str>) {
        let mut counters = self.subscriptions.iter();
        if let Some(counter) = counters.find(|one| one.subscription.matches(source, type_name)) {
            counter.deliveries.fetch_add(1, Relaxed);
        }
    }
}

/// Returns `true` if a handler takes messages of this type.
pub(crate) fn takes_type(spec: &HandlerSpec, type_name: Option<&str>) -> bool {
    spec.on.is_empty() || type_name.is_some_and(|name| spec.on.contains(&name))
}
