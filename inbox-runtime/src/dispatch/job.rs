//! A job is one consumer's part of a delivery.

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant, SystemTime};

use inbox_core::MessageId;
use inbox_core::adapter::Reply;
use inbox_core::extract::UnreadablePayload;
use inbox_core::outbox::AfterDeadLetter;

use super::queue::{Class, Ordered, OrderingKey, WorkerKind};
use super::receipt::Receipt;
use super::route::{Route, Subscriber};
use super::wait::{DeliveryFacts, Wait};
use crate::db::{FailureText, InboxDatabase, Received};
use crate::process::{
    Cause, History, Invalid, LeasedRow, Message, Outcome, Registered, Retry, Revocable as _,
    TransformError,
};

pub(crate) struct Job<Db: InboxDatabase> {
    pub(crate) received: Received,
    pub(crate) route: Arc<Route<Db>>,
    pub(super) receipt: Arc<Receipt>,
    pub(crate) subscriber: Result<Arc<Subscriber<Db>>, Unrouted>,
    /// The message's id, or the reason why no handler can claim it.
    pub(super) id: Result<MessageId, Box<Invalid>>,
    pub(crate) created_at: Option<SystemTime>,
    pub(crate) ordering_key: Option<OrderingKey>,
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
    /// Belongs to [`request`](super::request).
    pub(super) reply: Option<Box<Reply>>,
}

/// The action for a message that matches no handler.
#[derive(Clone)]
pub(crate) enum Unrouted {
    /// Acknowledge it without writing anything.
    Ignored,
    /// Dead-letter it with this explanation, unless it is in an unrouted row and another consumer may take it.
    NoHandler(String),
    /// Like `NoHandler`, but the payload that holds its type is damaged.
    UnreadableType(UnreadablePayload),
    /// Dead-letter it or make it wait, because its transform failed.
    Untransformed(Box<TransformError>),
}

impl From<Unrouted> for Invalid {
    fn from(why: Unrouted) -> Self {
        match why {
            Unrouted::NoHandler(why) => Self::NoHandler(why),
            Unrouted::UnreadableType(why) => Self::UnreadableType(why),
            Unrouted::Ignored => Self::NoHandler("messages of its type are ignored".to_owned()),
            Unrouted::Untransformed(error) => Self::Untransformed(*error),
        }
    }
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
        subscriber: Result<Arc<Subscriber<Db>>, Unrouted>,
    ) -> Self {
        let is_rerun = receipt.row.as_ref().is_some_and(|row| row.rerun.is_some());
        let runs_alone = is_rerun || receipt.is_redelivered || route.has_clients();
        let mut history = History::default();
        history.failing_since = receipt
            .waited()
            .and_then(|waited| receipt.at.checked_sub(waited));
        let row = receipt.row.as_deref();
        let is_retry = match row {
            Some(row) => row.is_retry,
            // No retry waits at a source without delays. Its redeliveries follow a restart, and keep their order.
            None => receipt.is_redelivered && route.capabilities.max_delay.is_some(),
        };
        let stored_time = row.and_then(|row| row.created_at);
        let identified = match (&subscriber, row.and_then(|row| row.id.clone())) {
            (Ok(_), Some(id)) => Ok((id, stored_time)),
            (Ok(subscriber), None) => route.identify(received.envelope(), &subscriber.handler.spec),
            (Err(why), _) => Err(why.clone().into()),
        };
        let (id, created_at) = match identified {
            Ok((id, created_at)) => (Ok(id), created_at),
            Err(invalid) => (Err(Box::new(invalid)), stored_time),
        };
        Self {
            status: match subscriber {
                Err(Unrouted::Ignored) => Status::Finished,
                _ => Status::Ready,
            },
            ordering_key: subscriber.as_ref().ok().and_then(|subscriber| {
                let key = route.ordering_key(received.envelope(), id.as_ref().ok(), subscriber)?;
                Some(OrderingKey::of(&key))
            }),
            id,
            created_at,
            group_limit: runs_alone.then_some(1),
            is_retry,
            received,
            route,
            receipt,
            subscriber,
            history,
            is_probe: false,
            park_until: None,
            reply: None,
        }
    }

    /// Lends the job to [`process`](crate::process).
    pub(crate) fn message(&mut self) -> Message<'_> {
        let blocks_ordering_key = self.blocks_ordering_key();
        let handler = self.subscriber.as_ref().ok().map(|it| &*it.handler);
        Message {
            created_at: self.created_at,
            row: self.receipt.row.as_deref(),
            rerun: self
                .receipt
                .row
                .as_deref()
                .and_then(|row| row.rerun.as_deref()),
            blocks_ordering_key,
            is_redelivered: self.receipt.is_redelivered,
            earlier_deliveries: self.receipt.earlier_deliveries,
            is_from_broker: self.receipt.is_from_broker(),
            revocation: Some(&*self.receipt),
            ..self
                .route
                .message(self.received.content(), handler, &mut self.history)
        }
    }

    fn blocks_ordering_key(&self) -> bool {
        let Some(row) = self.row().filter(|row| row.ordering_key.is_some()) else {
            return false;
        };
        let asks_to = |handler: &Arc<Registered<Db>>| {
            let spec = &handler.spec;
            spec.consumer == row.consumer
                && spec.order_by.is_some()
                && spec.after_dead_letter == AfterDeadLetter::Block
        };
        match &self.subscriber {
            Ok(subscriber) => asks_to(&subscriber.handler),
            Err(_) => row.unreadable.is_none() && self.route.handlers().any(asks_to),
        }
    }

    pub(super) fn row(&self) -> Option<&LeasedRow> {
        self.receipt.row.as_deref()
    }

    /// Returns the id under which the job's handler claims the message.
    pub(crate) fn id(&self) -> Result<MessageId, Invalid> {
        self.id.clone().map_err(|invalid| *invalid)
    }

    /// Describes all problems of a message that cannot be given to a handler.
    pub(super) fn explain(&self, invalid: &Invalid) -> FailureText {
        // Such a row keeps the values that it was stored with.
        if self.row().is_some_and(|row| row.unidentified.is_none()) {
            return invalid.text();
        }
        let spec = self.subscriber.as_ref().ok().map(|it| &it.handler.spec);
        self.route.explain(self.received.envelope(), spec, invalid)
    }

    /// Returns the id for the dead letter of a message that no handler can take.
    pub(super) fn any_id(&self) -> Option<MessageId> {
        let subscriber = self.subscriber.as_ref();
        let from = subscriber.ok().and_then(|it| it.handler.spec.id);
        let of_row = self.row().and_then(|row| row.id.clone());
        // The dead letter of a routed row has a consumer, so its replay would claim this id. It must not be a guess.
        if subscriber.is_err() && self.row().is_some_and(|row| row.recipients().is_none()) {
            return of_row;
        }
        of_row.or_else(|| self.route.id_of(self.received.envelope(), from).ok())
    }

    /// Returns `true` if the job's source waits for a write that needs no handler: storing or dead-lettering it.
    pub(super) fn skips_workers(&self) -> bool {
        self.is_to_be_stored() || (self.id.is_err() && self.row().is_none())
    }

    /// Returns `true` if the job is for a stored handler, and is not in the database yet.
    pub(super) fn is_to_be_stored(&self) -> bool {
        matches!(&self.subscriber, Ok(it) if it.handler.spec.is_stored())
            && self.row().is_none_or(|row| row.unidentified.is_some())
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

    /// Counts and logs an outcome, and sets the status accordingly.
    pub(crate) fn record(&mut self, id: Option<&MessageId>, outcome: Outcome) {
        self.message().report(id, outcome);
        let Err(retry @ Retry { cause, .. }) = outcome else {
            return self.status = Status::Finished;
        };
        let delay = match cause {
            Cause::Requeue => return,
            Cause::Regroup(limit) => return self.group_limit = Some(limit),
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
        let is_unidentified = self.row().is_some_and(|row| row.unidentified.is_some());
        DeliveryFacts {
            age: self.receipt.at.elapsed(),
            earlier_deliveries: self.receipt.earlier_deliveries,
            uncounted_tries: self.history.uncounted_tries,
            has_other_consumers: self.receipt.jobs > 1,
            has_pending_writes: self.has_pending_writes(),
            is_row: self.row().is_some(),
            is_invalid: self.id.is_err(),
            is_newly_identified: is_unidentified && self.id.is_ok() && !self.is_to_be_stored(),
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
        self.subscriber
            .as_ref()
            .ok()
            .or_else(of_row)
            .map_or(0, |it| it.lane)
    }

    fn class(&self) -> Class {
        let subscriber = self.subscriber.as_ref();
        Class {
            kind: subscriber.map_or(WorkerKind::Ordinary, |it| it.worker_kind),
            is_retry: self.is_retry,
        }
    }

    fn ordering_key(&self) -> Option<OrderingKey> {
        self.ordering_key
    }

    fn tenant(&self) -> Option<&str> {
        self.id.as_ref().ok()?.tenant()
    }
}
