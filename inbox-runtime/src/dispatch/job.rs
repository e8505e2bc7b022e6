//! A job is one consumer's part of a delivery.

use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};

use inbox_core::MessageId;

use super::queue::{Class, Ordered, OrderingKey, WorkerKind};
use super::receipt::Receipt;
use super::wait::{DeliveryFacts, Wait};
use crate::db::{Delay, FailureText, InboxDatabase, LeasedRow, ParkedRetry, Received};
use crate::observe::Setback;
use crate::origin::{Origin, Settlement};
use crate::process::{
    Cause, Fault, Finished, Invalid, MAX_WAIT, Message, MessageProgress, Order, Outcome, Retry,
};
use crate::routing::{Route, Target};

pub(crate) struct Job<Db: InboxDatabase> {
    pub(crate) received: Received,
    pub(crate) route: Arc<Route<Db>>,
    pub(super) receipt: Arc<Receipt>,
    pub(crate) target: Target<Db>,
    pub(crate) ordering_key: Option<OrderingKey>,
    pub(crate) state: JobState,
    pub(crate) progress: MessageProgress,
    /// The size of the largest group that the job may join. `None` for a [fresh](Self::is_fresh) job.
    pub(crate) group_limit: Option<usize>,
    /// Whether the message has waited for another try, wherever that was, or is replayed.
    is_retry: bool,
    /// Whether the handler asked for the delay after the last try.
    is_wait_requested: bool,
    /// Belongs to [`breaker`](super::breaker).
    pub(super) is_probe: bool,
    /// The time of the next attempt, for a message that has yet to be parked. Its handler must not run too early.
    pub(super) park_until: Option<Instant>,
}

/// What happens to a job next. `ARCHITECTURE.md` has a diagram.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum JobState {
    /// It runs or is stored as soon as it has its turn.
    Ready,
    /// A pass has asked for a retry.
    Waiting { until: Instant, cause: Cause },
    /// It may not run now, for example because its consumer is paused. It asks again after this wait.
    Deferred(Wait),
    /// The database has taken responsibility for the message, so it is acked.
    Finished(Finished),
}

impl<Db: InboxDatabase> Job<Db> {
    pub(super) fn new(
        received: Received,
        route: Arc<Route<Db>>,
        receipt: Arc<Receipt>,
        target: Target<Db>,
    ) -> Self {
        let (origin, at) = (&receipt.origin, receipt.at);
        let runs_alone = origin.rerun().is_some() || origin.is_redelivered();
        let is_retry = match origin {
            Origin::Row(lease) => lease.row().is_retry,
            // No retry waits at a broker. Its redeliveries follow a restart, and keep their order.
            Origin::Broker(_) => false,
            Origin::Sender(_) | Origin::Call { .. } => origin.is_redelivered(),
        };
        let key = match target.absent() {
            Some(absent) => absent
                .identity
                .as_ref()
                .and_then(|it| Some(it.ordering_key.as_deref()?.into())),
            None => target
                .subscriber()
                .and_then(|it| route.ordering_key(received.envelope(), target.id(), it)),
        };
        let hashed_key = key.as_deref().map(OrderingKey::of);
        // The database orders such rows. Deliveries of their key must not wait for them in the queue, but find them.
        let has_ordered_row = origin
            .row()
            .is_some_and(|row| row.kind.ordering_key().is_some());
        let mut progress = MessageProgress::default();
        progress.order = route.first_order(received.envelope(), origin, &target, key.as_deref());
        progress.failing_since = origin.waited().and_then(|waited| at.checked_sub(waited));
        let counters = target.handler().map_or(&route.unrouted, |it| &it.counters);
        let (key, is_from_broker) = (
            hashed_key.map(|it| it.0),
            matches!(origin, Origin::Broker(_)),
        );
        let tracked = counters
            .ages
            .track(target.id(), key, at, receipt.since(), is_from_broker);
        progress.tracked = Some(tracked);
        Self {
            state: JobState::Ready,
            ordering_key: hashed_key.filter(|_| !has_ordered_row),
            group_limit: runs_alone.then_some(1),
            is_retry,
            is_wait_requested: false,
            received,
            route,
            receipt,
            target,
            progress,
            is_probe: false,
            park_until: None,
        }
    }

    /// Lends the job to [`process`](crate::process).
    pub(crate) fn message(&mut self) -> Message<'_> {
        let (created_at, content) = (self.created_at(), self.received.content());
        let (origin, handler) = (&self.receipt.origin, self.target.handler());
        Message {
            created_at,
            ..self
                .route
                .message(content, origin, handler, &mut self.progress)
        }
    }

    /// Returns the creation time under which the message is claimed.
    pub(crate) fn created_at(&self) -> Option<SystemTime> {
        match self.target {
            Target::Handler { created_at, .. } => created_at,
            _ => self.row()?.kind.identified()?.created_at,
        }
    }

    pub(crate) fn origin(&self) -> &Origin {
        &self.receipt.origin
    }

    pub(super) fn row(&self) -> Option<&LeasedRow> {
        self.origin().row()
    }

    /// Records that a worker, or the task that stores messages, has picked up the job. Returns `false` if it is revoked,
    /// or a follower, which never runs without its head.
    pub(crate) fn start(&self) -> bool {
        // This comes first, because a lease can be shed until it is started.
        if let Origin::Row(lease) = self.origin() {
            lease.start();
        }
        !self.origin().is_revoked() && !self.origin().is_follower()
    }

    /// Returns when the message began to wait. A broker's may have failed in an earlier delivery.
    pub(super) fn since(&self) -> Instant {
        match (self.origin(), self.progress.failing_since) {
            (Origin::Broker(_), Some(failing_since)) => failing_since.min(self.receipt.at),
            _ => self.receipt.since(),
        }
    }

    /// Describes a wait in the database after the last try.
    pub(super) const fn delay(&self, time: Duration) -> Delay {
        Delay {
            time,
            is_requested: self.is_wait_requested,
        }
    }

    /// Sends a job that keeps its ordering key to be parked with that key, and with the jobs behind it.
    pub(super) fn park_in_order(&mut self, delay: Duration) {
        self.park_until = Instant::now().checked_add(delay);
        self.progress.order.park(usize::MAX);
    }

    /// Describes the wait of a job that is [parked in order](Self::park_in_order) after a try.
    pub(crate) fn parked_retry(&self) -> Option<ParkedRetry<'_>> {
        Some(ParkedRetry {
            delay: self.delay(self.park_until?.saturating_duration_since(Instant::now())),
            age: self.since().elapsed(),
            error: self.progress.last_error.as_ref(),
        })
    }

    /// Returns the settlement of a finished job.
    pub(super) fn finish(&self) -> Settlement {
        let is_processed = self.state == JobState::Finished(Finished::Processed);
        match self.target.handler().zip(self.row()) {
            Some((handler, row)) if is_processed && handler.marks_done(row) => Settlement::Done,
            _ => Settlement::Finish,
        }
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
            || (self.target.id().is_none()
                && self.target.absent().is_none()
                && self.row().is_none())
    }

    /// Returns `true` if the job is not in the database yet, and is for a stored handler or an absent consumer, or is
    /// parked with its ordering key. One that lacks its key goes the same way, to be dead-lettered.
    pub(super) fn is_to_be_stored(&self) -> bool {
        let is_stored = self.target.handler().is_some_and(|it| it.spec.is_stored());
        (is_stored && self.is_new())
            || matches!(self.target, Target::Absent(_))
            || matches!(self.progress.order, Order::Parks { .. } | Order::Missing)
    }

    /// Returns `true` if an inline handler of its consumer may have an earlier delivery of its key in the queue.
    pub(super) fn shares_order_with_inline(&self) -> bool {
        let consumer = self.target.consumer();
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
        self.park_until.is_some() || self.progress.has_unwritten_state()
    }

    /// Ends the job's wait if it is over. Returns `true` if the job is ready.
    pub(crate) fn check_due(&mut self) -> bool {
        match self.state {
            JobState::Waiting { until, .. } if until > Instant::now() => {}
            JobState::Waiting { .. } | JobState::Deferred(_) => self.state = JobState::Ready,
            JobState::Ready | JobState::Finished(_) => {}
        }
        self.state == JobState::Ready
    }

    /// Records why the job must be tried again. This precedes parking, which passes the reason on to the row.
    pub(super) fn observe(&mut self, outcome: Outcome) {
        let Err(Retry { cause, after }) = outcome else {
            return;
        };
        let setback = match cause {
            Cause::Requeue | Cause::Regroup(_) | Cause::Behind(_) | Cause::Draining => return,
            // Without an error in its row, a job that every deploy interrupts would always be in its first run.
            Cause::Aborted => {
                self.progress.last_error = Some(FailureText::new("a shutdown aborted the handler"));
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
        self.is_wait_requested = setback == Setback::Requested;
        if let Some(tracked) = &self.progress.tracked {
            let (delay, error) = (after.unwrap_or_default(), self.progress.last_error.as_ref());
            tracked.record_retry(setback, delay, Some(self.since()), error);
        }
    }

    /// Counts and logs an outcome, and sets the state accordingly.
    pub(crate) fn record(&mut self, id: Option<&MessageId>, outcome: Outcome) {
        self.message().report(id, outcome);
        if let Some(tracked) = &mut self.progress.tracked {
            match outcome {
                Ok(Finished::Parked) => tracked.record_parked(),
                _ => tracked.is_finished = outcome.is_ok(),
            }
        }
        let retry @ Retry { cause, .. } = match outcome {
            Ok(finished) => return self.state = JobState::Finished(finished),
            Err(retry) => retry,
        };
        let delay = match cause {
            Cause::Requeue => return,
            Cause::Regroup(limit) => return self.group_limit = Some(limit),
            Cause::Behind(_) | Cause::Draining if self.has_waited_too_long() => {
                return self.progress.order.park(usize::MAX);
            }
            Cause::Behind(followers) => return self.progress.order.park(followers),
            _ => self.progress.next_delay(retry),
        };
        let until = Instant::now() + delay;
        self.state = JobState::Waiting { until, cause };
        self.group_limit = Some(1);
        self.is_retry = true;
    }

    fn has_waited_too_long(&self) -> bool {
        let facts = self.facts();
        facts.age >= MAX_WAIT || facts.is_out_of_time(&self.route.capabilities)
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
            earlier_deliveries: self.origin().earlier_deliveries(),
            is_in_the_way: self.origin().is_in_the_way(),
            has_pending_writes: self.has_pending_writes(),
            is_row,
            is_invalid: !has_id,
            is_newly_identified: is_row && has_id && self.is_new() && !self.is_to_be_stored(),
        }
    }
}

impl<Db: InboxDatabase> Ordered for Job<Db> {
    fn lane(&self) -> usize {
        let by_name = || {
            let consumer = self
                .target
                .consumer()
                .or(self.row().map(|it| &*it.consumer))?;
            self.route
                .subscribers
                .iter()
                .find(|it| it.handler.spec.consumer == consumer)
        };
        // A delivery without a handler enters the queue only to be settled, which any lane can do.
        self.target
            .subscriber()
            .or_else(by_name)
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
