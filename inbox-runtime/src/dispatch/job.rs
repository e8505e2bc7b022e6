//! A job is one consumer's part of a delivery.

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant, SystemTime};

use inbox_core::MessageId;
use inbox_core::outbox::AfterDeadLetter;

use super::queue::{Class, Hold, Ordered, OrderingKey, WorkerKind};
use super::receipt::Receipt;
use super::wait::{DeliveryFacts, Wait};
use crate::db::{FailureText, InboxDatabase, Received, StoredKey};
use crate::observe::{Origin, Setback};
use crate::process::{
    Cause, Fault, Finished, History, Invalid, LeasedRow, Message, Outcome, Registered, Retry,
    Revocable as _,
};
use crate::routing::{Route, Target};

pub(crate) struct Job<Db: InboxDatabase> {
    pub(crate) received: Received,
    pub(crate) route: Arc<Route<Db>>,
    pub(super) receipt: Arc<Receipt>,
    pub(crate) target: Target<Db>,
    pub(crate) ordering_key: Option<OrderingKey>,
    /// The key of an inline delivery that later ones must not overtake.
    kept_key: Option<StoredKey>,
    /// Keeps those later ones waiting while the job is neither in the queue nor with a worker.
    pub(super) hold: Option<Hold<Self>>,
    /// Set if the job must be parked behind the rows of its key, with the number of later jobs that may go along.
    pub(super) goes_behind: Option<usize>,
    /// The size of the largest group that the job may join. `None` for a [fresh](Self::is_fresh) job.
    pub(crate) group_limit: Option<usize>,
    /// Whether the message has waited for another try, wherever that was, or is replayed.
    is_retry: bool,
    pub(crate) status: Status,
    pub(crate) history: History,
    /// Belongs to [`breaker`](super::breaker).
    pub(super) is_probe: bool,
    /// Set if parking failed. The next pass parks the message instead of running its handler too early.
    pub(super) park_until: Option<Instant>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Status {
    Ready,
    Waiting {
        until: Instant,
        cause: Cause,
    },
    /// The job may not run now, for example because its consumer is paused. It asks again after this wait.
    Held(Wait),
    Finished,
}

impl<Db: InboxDatabase> Job<Db> {
    pub(super) fn new(
        received: Received,
        route: Arc<Route<Db>>,
        receipt: Arc<Receipt>,
        target: Target<Db>,
    ) -> Self {
        let row = receipt.row.as_deref();
        let is_rerun = row.is_some_and(|row| row.kind.rerun().is_some());
        let runs_alone = is_rerun || receipt.is_redelivered;
        let mut history = History::default();
        history.failing_since = receipt
            .waited()
            .and_then(|waited| receipt.at.checked_sub(waited));
        let is_retry = match row {
            Some(row) => row.is_retry,
            // No retry waits at a broker. Its redeliveries follow a restart, and keep their order.
            None => receipt.is_redelivered && !receipt.is_from_broker(),
        };
        let key = target
            .subscriber()
            .and_then(|it| route.ordering_key(received.envelope(), target.id(), it));
        let ordering_key = key.as_deref().map(OrderingKey::of);
        let is_inline = target.handler().is_some_and(|it| !it.spec.is_stored());
        let keeps_key = is_inline && target.id().is_some() && row.is_none() && route.has_order();
        let kept_key = key.as_deref().filter(|_| keeps_key).map(StoredKey::new);
        let origin = match row {
            Some(row) => Origin::Row(row.age),
            None if receipt.is_from_broker() => Origin::Broker,
            None => Origin::Caller,
        };
        let counters = target.handler().map_or(&route.unrouted, |it| &it.counters);
        let key = ordering_key.map(|it| it.0);
        history.held = Some(counters.held.add(target.id(), key, origin, receipt.at));
        Self {
            status: Status::Ready,
            ordering_key,
            kept_key,
            hold: None,
            goes_behind: None,
            group_limit: runs_alone.then_some(1),
            is_retry,
            received,
            route,
            receipt,
            target,
            history,
            is_probe: false,
            park_until: None,
        }
    }

    /// Lends the job to [`process`](crate::process).
    pub(crate) fn message(&mut self) -> Message<'_> {
        let (created_at, blocks_ordering_key) = (self.created_at(), self.blocks_ordering_key());
        let (row, handler) = (self.receipt.row.as_deref(), self.target.handler());
        Message {
            created_at,
            row,
            rerun: row.and_then(|row| row.kind.rerun()),
            blocks_ordering_key,
            kept_key: self.kept_key.as_ref().filter(|_| !self.history.is_early),
            is_redelivered: self.receipt.is_redelivered,
            earlier_deliveries: self.receipt.earlier_deliveries,
            is_from_broker: self.receipt.is_from_broker(),
            revocation: Some(&*self.receipt),
            ..self
                .route
                .message(self.received.content(), handler, &mut self.history)
        }
    }

    /// Returns the creation time under which the message is claimed.
    pub(crate) fn created_at(&self) -> Option<SystemTime> {
        match self.target {
            Target::Handler { created_at, .. } => created_at,
            _ => self.row()?.kind.identified()?.created_at,
        }
    }

    /// Returns the key under which later deliveries wait for this one.
    pub(super) fn kept_key(&self) -> Option<&StoredKey> {
        self.kept_key.as_ref().filter(|_| !self.history.is_early)
    }

    fn blocks_ordering_key(&self) -> bool {
        let Some(row) = self.row().filter(|row| row.kind.may_block_key()) else {
            return false;
        };
        let asks_to = |handler: &Arc<Registered<Db>>| {
            let spec = &handler.spec;
            spec.consumer == row.consumer
                && spec.order_by.is_some()
                && spec.after_dead_letter == AfterDeadLetter::Block
        };
        match &self.target {
            Target::Handler { subscriber, .. } | Target::Unidentified(subscriber, _) => {
                asks_to(&subscriber.handler)
            }
            Target::Unrouted(why) => {
                !matches!(**why, Invalid::UnreadableRow(_)) && self.route.handlers().any(asks_to)
            }
        }
    }

    pub(super) fn row(&self) -> Option<&LeasedRow> {
        self.receipt.row.as_deref()
    }

    /// Returns `true` if the message has just been routed or identified, and no row records that yet.
    fn is_new(&self) -> bool {
        self.row().is_none_or(|row| row.kind.identified().is_none())
    }

    /// Describes all problems of a message that cannot be given to a handler.
    pub(super) fn explain(&self, invalid: &Invalid) -> FailureText {
        // A row keeps the values that it was stored with.
        if !self.is_new() {
            return invalid.text();
        }
        let spec = self.target.handler().map(|it| &it.spec);
        self.route.explain(self.received.envelope(), spec, invalid)
    }

    /// Returns `true` if the job's source waits for a write that needs no handler: storing or dead-lettering it.
    pub(super) fn skips_workers(&self) -> bool {
        (self.is_to_be_stored() && !self.shares_order_with_inline())
            || (self.target.id().is_none() && self.row().is_none())
    }

    /// Returns `true` if the job is for a stored handler or goes behind other rows, and is not in the database yet.
    pub(super) fn is_to_be_stored(&self) -> bool {
        let is_stored = self.target.handler().is_some_and(|it| it.spec.is_stored());
        (is_stored && self.is_new()) || self.goes_behind.is_some()
    }

    /// Returns `true` if an inline handler of its consumer may have an earlier delivery of its key in the queue.
    pub(super) fn shares_order_with_inline(&self) -> bool {
        let consumer = self.target.handler().map(|it| it.spec.consumer);
        let mut ordered = self.route.ordered_handlers();
        self.ordering_key.is_some()
            && self.row().is_none()
            && ordered.any(|spec| !spec.is_stored() && Some(spec.consumer) == consumer)
    }

    /// Returns `true` if the job has not been tried before.
    pub(super) const fn is_fresh(&self) -> bool {
        self.group_limit.is_none()
    }

    /// Returns `true` if an earlier pass left state that is not in the database yet.
    pub(super) const fn has_pending_writes(&self) -> bool {
        self.park_until.is_some() || self.history.has_unwritten_state()
    }

    /// Returns `true` if the delivery can no longer be settled, so that its source sends another.
    pub(crate) fn is_revoked(&self) -> bool {
        self.receipt.is_revoked()
    }

    /// Ends the job's wait if it is over. Returns `true` if the job is ready.
    pub(crate) fn check_due(&mut self) -> bool {
        match self.status {
            Status::Waiting { until, .. } if until > Instant::now() => {}
            Status::Waiting { .. } | Status::Held(_) => self.status = Status::Ready,
            Status::Ready | Status::Finished => {}
        }
        self.status == Status::Ready
    }

    /// Shows operators why the job must be tried again. This precedes parking, which passes its age on to the row.
    pub(super) fn observe(&mut self, outcome: Outcome) {
        let Err(Retry { cause, after }) = outcome else {
            return;
        };
        let setback = match cause {
            Cause::Requeue | Cause::Regroup(_) | Cause::Behind(_) | Cause::Draining => return,
            // Without an error in its row, a job that every deploy interrupts would always be in its first run.
            Cause::Aborted => {
                self.history.last_error = Some(FailureText::new("a shutdown aborted the handler"));
                Setback::Failed
            }
            Cause::InProgressElsewhere => Setback::RunsElsewhere,
            // A message without an id is postponed by its transform's outage, and not by a handler.
            Cause::Failed {
                chose_delay: true, ..
            }
            | Cause::Postponed(Fault::NotReady)
                if self.target.id().is_some() =>
            {
                Setback::Requested
            }
            _ => Setback::Failed,
        };
        let history = &self.history;
        if let Some(held) = &history.held {
            let delay = after.unwrap_or_default();
            held.record_retry(
                setback,
                delay,
                history.failing_since,
                history.last_error.as_ref(),
            );
        }
    }

    /// Counts and logs an outcome, and sets the status accordingly.
    pub(crate) fn record(&mut self, id: Option<&MessageId>, outcome: Outcome) {
        self.message().report(id, outcome);
        if let Some(held) = &mut self.history.held {
            match outcome {
                Ok(Finished::Parked) => held.record_parked(),
                _ => held.is_finished = outcome.is_ok(),
            }
        }
        let Err(retry @ Retry { cause, .. }) = outcome else {
            return self.status = Status::Finished;
        };
        let delay = match cause {
            Cause::Requeue => return,
            Cause::Regroup(limit) => return self.group_limit = Some(limit),
            Cause::Behind(followers) => return self.goes_behind = Some(followers),
            Cause::Draining if self.facts().is_out_of_time(&self.route.capabilities) => {
                return self.goes_behind = Some(usize::MAX);
            }
            _ => self.history.next_delay(retry),
        };
        let until = Instant::now() + delay;
        self.status = Status::Waiting { until, cause };
        self.group_limit = Some(1);
        self.is_retry = true;
    }

    /// Makes a finished job run again, because its outcome may not be durable.
    pub(super) fn reopen(&mut self) {
        if let Some(row) = self.row() {
            row.is_done.store(false, Relaxed);
        }
        self.record(None, Err(Retry::UNKNOWN_COMMIT));
    }

    /// Returns how long a finished job may wait for its ack. Even a late one gets a chance, or it would never finish.
    pub(super) fn time_to_ack(&self) -> Duration {
        let window = self.route.capabilities.settle_window;
        window.map_or(Duration::MAX, |window| {
            let left = (window / 4 * 3).saturating_sub(self.receipt.at.elapsed());
            left.max(window / 8)
        })
    }

    pub(super) fn facts(&self) -> DeliveryFacts {
        let (is_row, has_id) = (self.row().is_some(), self.target.id().is_some());
        DeliveryFacts {
            age: self.receipt.at.elapsed(),
            earlier_deliveries: self.receipt.earlier_deliveries,
            is_in_the_way: self.receipt.slot.is_scarce(),
            has_pending_writes: self.has_pending_writes(),
            is_row,
            is_invalid: !has_id,
            is_newly_identified: is_row && has_id && self.is_new() && !self.is_to_be_stored(),
        }
    }
}

impl<Db: InboxDatabase> Ordered for Job<Db> {
    fn lane(&self) -> usize {
        let of_row = || {
            let consumer = &self.row()?.consumer;
            self.route
                .subscribers
                .iter()
                .find(|it| it.handler.spec.consumer == consumer)
        };
        // A delivery without a handler enters the queue only to be settled, which any lane can do.
        self.target
            .subscriber()
            .or_else(of_row)
            .map_or(0, |it| it.lane)
    }

    fn class(&self) -> Class {
        Class {
            kind: match self.target.subscriber() {
                Some(subscriber) if subscriber.makes_calls => WorkerKind::Calls,
                _ => WorkerKind::Ordinary,
            },
            is_retry: self.is_retry,
        }
    }

    fn ordering_key(&self) -> Option<OrderingKey> {
        self.ordering_key
    }

    fn arrived_at(&self) -> Option<Instant> {
        self.row().is_none().then_some(self.receipt.at)
    }

    fn tenant(&self) -> Option<&str> {
        self.target.id()?.tenant()
    }
}
