//! A job is one consumer's part of a delivery.

use std::sync::Arc;
use std::time::{Duration, Instant};

use inbox_core::{Envelope, IdFrom, IdProblem, MessageId, Peer, Reply};

use super::attempts::FEW_ATTEMPTS;
use super::handler::Registered;
use super::outcome::{Outcome, Retry};
use super::receipt::{Receipt, Stored};
use super::route::Route;
use crate::db::InboxDatabase;
use crate::observe::{Counters, Refusals};
use crate::wait::{Ordered, OrderingKey, backoff};

/// The lane of the jobs that have no handler. Those of the consumers follow.
pub(crate) const UNROUTED_LANE: usize = 0;

pub(crate) struct Job<Db: InboxDatabase> {
    pub(crate) envelope: Envelope,
    pub(crate) route: Arc<Route<Db>>,
    pub(crate) receipt: Arc<Receipt>,
    pub(crate) handler: Result<Arc<Registered<Db>>, Unrouted>,
    pub(crate) ordering_key: Option<OrderingKey>,
    /// The largest group that it may join. A [fresh](Self::is_fresh) job joins any.
    pub(crate) group_limit: Option<usize>,
    pub(crate) status: Status,
    /// When it first failed or was refused, as far as known.
    pub(crate) failing_since: Option<Instant>,
    /// Conflicts since the last counted failure.
    pub(crate) conflicts: u32,
    /// Runs in a row in which its connection failed, and no other is known to have.
    pub(crate) lost_connections: u32,
    /// Tries that failed through no fault of the message.
    pub(crate) uncounted_tries: u32,
    /// Whether the database is known to count anything against it.
    pub(crate) has_counts: bool,
    /// Whether the database counts a start of it that has yet to be ended.
    pub(crate) has_open_start: bool,
    /// The mark of a failed transaction that the handler may have committed itself.
    pub(crate) in_doubt: Option<String>,
    /// It should be parked until then, which has not worked yet.
    pub(crate) park_until: Option<Instant>,
    /// What its last pass has to say to a peer that waits.
    pub(crate) reply: Option<Box<Reply>>,
}

/// What becomes of a job that has no handler.
#[derive(Clone)]
pub(crate) enum Unrouted {
    /// Its type is acked without a row.
    Ignored,
    /// A dead letter, for this reason.
    Refused(String),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Status {
    Open,
    Waiting { until: Instant, why: Retry },
    Finished,
}

impl<Db: InboxDatabase> Job<Db> {
    pub(crate) fn new(
        envelope: Envelope,
        route: Arc<Route<Db>>,
        receipt: Arc<Receipt>,
        handler: Result<Arc<Registered<Db>>, Unrouted>,
    ) -> Self {
        let runs_alone = receipt.is_redelivered || route.capabilities.peer == Peer::Client;
        Self {
            status: match handler {
                Err(Unrouted::Ignored) => Status::Finished,
                _ => Status::Open,
            },
            ordering_key: match &handler {
                Ok(handler) => route
                    .ordering_key(&envelope, handler)
                    .map(|key| OrderingKey::of(&key)),
                Err(_) => None,
            },
            group_limit: runs_alone.then_some(1),
            failing_since: receipt
                .waited()
                .and_then(|waited| receipt.at.checked_sub(waited)),
            envelope,
            route,
            receipt,
            handler,
            conflicts: 0,
            lost_connections: 0,
            uncounted_tries: 0,
            has_counts: false,
            has_open_start: false,
            in_doubt: None,
            park_until: None,
            reply: None,
        }
    }

    pub(crate) fn peer(&self) -> Peer {
        self.route.capabilities.peer
    }

    /// Those of its handler, or else of its source.
    pub(crate) fn counters(&self) -> &Counters {
        self.handler
            .as_ref()
            .map_or(&self.route.unrouted, |handler| &handler.counters)
    }

    /// The row of refusals that its own would add to.
    pub(crate) fn refusals(&self) -> &Refusals {
        if self.is_to_be_stored() {
            &self.counters().refusals_on_receipt
        } else {
            &self.counters().refusals
        }
    }

    /// Whether it would be one of too many refusals in a row.
    pub(crate) fn is_paused(&self) -> bool {
        self.refusals().is_paused() && self.counts_for_pause()
    }

    pub(crate) fn note_refusal(&self) {
        if self.counts_for_pause() {
            self.refusals().note_refusal();
        }
    }

    /// A pause leaves messages with their peer, and only a broker is sure to keep them.
    fn counts_for_pause(&self) -> bool {
        self.peer() == Peer::Broker && !self.is_among_good()
    }

    /// Whether others have succeeded while it kept failing. Then it is a bad message, however many end with it.
    fn is_among_good(&self) -> bool {
        let refusals = self.refusals();
        self.failing_since
            .is_some_and(|since| refusals.has_succeeded_since(since))
    }

    /// Whether it runs now. Ends a wait that is over; of the jobs that are paused, one at a time gets a turn.
    pub(crate) fn take_turn(&mut self) -> bool {
        match self.status {
            Status::Waiting {
                why: Retry::Paused, ..
            } if self.must_be_acked() => self.status = Status::Open,
            Status::Waiting { until, why } if until <= Instant::now() => {
                let probe = &self.refusals().probe;
                if why == Retry::Paused && self.is_paused() && !probe.take_turn() {
                    self.wait(why);
                } else {
                    self.status = Status::Open;
                }
            }
            _ => {}
        }
        self.status == Status::Open
    }

    pub(crate) fn record(&mut self, outcome: Outcome) {
        // An answer holds only if its transaction does.
        if outcome.is_err_and(|why| why != Retry::Refused) {
            let is_told = outcome == Err(Retry::InProgressElsewhere) && self.peer() != Peer::Broker;
            self.reply = is_told.then(|| Box::new(Reply::InProgress));
        }
        match outcome {
            Ok(_) => self.status = Status::Finished,
            Err(Retry::Requeue) => {}
            Err(Retry::Regroup(limit)) => self.group_limit = Some(limit),
            Err(why) => self.wait(why),
        }
    }

    fn wait(&mut self, why: Retry) {
        let delay = match why {
            Retry::Failed(delay) => {
                self.conflicts = 0;
                delay
            }
            Retry::Conflict => {
                self.conflicts += 1;
                backoff::conflict(self.conflicts)
            }
            Retry::Paused => {
                self.failing_since.get_or_insert_with(Instant::now);
                backoff::paused()
            }
            _ => {
                self.uncounted_tries = self.uncounted_tries.saturating_add(1);
                match why {
                    Retry::Infrastructure(Some(delay)) => delay,
                    _ => backoff::temporary(self.uncounted_tries),
                }
            }
        };
        self.group_limit = Some(1);
        let until = Instant::now() + delay;
        self.status = Status::Waiting { until, why };
    }

    /// What was finished may not be durable: it runs again, if a claim had a part in it.
    pub(crate) fn reopen(&mut self) {
        if self.handler.is_ok() || self.receipt.stored.is_some() {
            self.status = Status::Open;
            self.record(Err(Retry::ALONE));
        }
    }

    /// Whether only this process knows of something that still has to be written.
    pub(crate) const fn has_unwritten_state(&self) -> bool {
        self.has_open_start || self.in_doubt.is_some() || self.park_until.is_some()
    }

    /// Whether it is for a stored handler, and not in the database yet.
    pub(crate) fn is_to_be_stored(&self) -> bool {
        matches!(&self.handler, Ok(handler) if handler.spec.is_stored())
            && self.receipt.stored_for().is_none()
    }

    /// Whether it has no past.
    pub(crate) const fn is_fresh(&self) -> bool {
        self.group_limit.is_none()
    }

    pub(crate) fn id(&self, from: IdFrom) -> Result<MessageId, IdProblem> {
        match self.receipt.stored.as_deref() {
            Some(Stored { id: Some(id), .. }) => Ok(id.clone()),
            _ => self.route.id_of(&self.envelope, from),
        }
    }

    /// Whether the delivery can no longer be settled, so that the broker sends another.
    pub(crate) fn is_revoked(&self) -> bool {
        match self.peer() {
            // One that has hung up may never send another, so its message is still worth keeping.
            Peer::Sender => self.receipt.settle.is_gone(),
            _ => self.receipt.settle.is_revoked(&self.receipt.token),
        }
    }

    /// Whether the broker can take the delivery back for this delay at no cost.
    pub(crate) fn broker_can_delay(&self, delay: Duration, why: Retry) -> bool {
        let capabilities = &self.route.capabilities;
        let is_free = match why {
            Retry::Failed(_) => self.has_deliveries_left(),
            Retry::Conflict | Retry::LostConnection | Retry::Paused => false,
            // A broker that counts hand-backs would in the end drop a message that is not to blame.
            _ => !capabilities.counts_nacks,
        };
        // A hand-back would be one for the other consumers too, but a sender cannot be kept waiting for that.
        let may_go = self.receipt.jobs == 1 || self.peer() != Peer::Broker;
        is_free && may_go && capabilities.max_delay >= Some(delay)
    }

    /// Whether it can neither stay in hand nor go back.
    pub(crate) fn must_be_acked(&self) -> bool {
        self.time_left().is_zero() && !self.has_deliveries_left()
    }

    /// Whether it may go back to its broker once more. One that counts deliveries is trusted with a few.
    fn has_deliveries_left(&self) -> bool {
        !self.route.capabilities.counts_nacks || self.receipt.earlier_deliveries < FEW_ATTEMPTS - 1
    }

    /// For how long it may still wait unsettled: until half the broker's window, since the next pass needs time too.
    pub(crate) fn time_left(&self) -> Duration {
        let window = self.route.capabilities.settle_window;
        window.map_or(Duration::MAX, |window| {
            (window / 2).saturating_sub(self.receipt.at.elapsed())
        })
    }
}

impl<Db: InboxDatabase> Ordered for Job<Db> {
    fn lane(&self) -> usize {
        self.handler
            .as_ref()
            .map_or(UNROUTED_LANE, |handler| handler.lane)
    }

    fn ordering_key(&self) -> Option<OrderingKey> {
        self.ordering_key
    }
}
