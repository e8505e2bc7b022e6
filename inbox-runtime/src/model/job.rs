//! A job is one delivery from its receipt until it is settled; it has a task for each consumer that takes it.

use std::sync::Arc;
use std::time::{Duration, Instant};

use inbox_core::{Envelope, IdFrom, IdProblem, InboxDatabase, MessageId, Settle, SettleToken};
use smallvec::SmallVec;
use tokio::sync::OwnedSemaphorePermit;

use super::handler::Registered;
use super::outcome::{Finished, Outcome, Retry};
use super::route::Route;
use crate::wait::{Ordered, OrderingKey, backoff};

pub(crate) struct Job<Db: InboxDatabase> {
    pub(crate) envelope: Envelope,
    pub(crate) route: Arc<Route<Db>>,
    pub(crate) receipt: Receipt,
    pub(crate) token: SettleToken,
    pub(crate) ordering_key: Option<OrderingKey>,
    /// Whether an attempt may have begun before, and may have killed its process.
    pub(crate) is_redelivered: bool,
    /// None at all for a type that is ignored.
    pub(crate) tasks: SmallVec<[Task<Db>; 1]>,
    /// The task whose turn it is. A pass through the steps works on one task.
    pub(crate) current: usize,
    /// The largest group that it may join. A [fresh](Self::is_fresh) job joins any.
    pub(crate) group_limit: Option<usize>,
}

/// Where and when a delivery was received.
pub(crate) struct Receipt {
    pub(crate) at: Instant,
    pub(crate) settle: Arc<dyn Settle>,
    /// `None` for what a broker delivered.
    pub(crate) stored: Option<Stored>,
    /// Its place in the prefetch.
    _slot: OwnedSemaphorePermit,
}

impl Receipt {
    pub(crate) fn new(
        settle: Arc<dyn Settle>,
        slot: OwnedSemaphorePermit,
        stored: Option<Stored>,
    ) -> Self {
        Self {
            at: Instant::now(),
            settle,
            stored,
            _slot: slot,
        }
    }

    /// The consumer for which the message waited in the database.
    pub(crate) fn stored_for(&self) -> Option<&str> {
        self.stored.as_ref()?.consumer.as_deref()
    }
}

/// What the row says of a message that waited in the database.
pub(crate) struct Stored {
    /// `None`: it goes to whoever takes its type.
    pub(crate) consumer: Option<String>,
    /// The id under which that consumer claims it, whatever the configuration says by now.
    pub(crate) id: Option<MessageId>,
    /// Why the row is no message any more.
    pub(crate) unreadable: Option<String>,
}

/// One consumer's part of a job.
pub(crate) struct Task<Db: InboxDatabase> {
    /// Or why there is none, which makes the message a dead letter.
    pub(crate) handler: Result<Arc<Registered<Db>>, String>,
    pub(crate) status: Status,
    /// Conflicts since the last counted failure.
    pub(crate) conflicts: u32,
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
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Status {
    Open,
    Waiting { until: Instant, why: Retry },
    Finished(Finished),
}

impl<Db: InboxDatabase> Task<Db> {
    pub(crate) const fn new(handler: Result<Arc<Registered<Db>>, String>) -> Self {
        Self {
            handler,
            status: Status::Open,
            conflicts: 0,
            uncounted_tries: 0,
            has_counts: false,
            has_open_start: false,
            in_doubt: None,
            park_until: None,
        }
    }

    /// Whether only this process knows of something that still has to be written.
    pub(crate) const fn has_unwritten_state(&self) -> bool {
        self.has_open_start || self.in_doubt.is_some() || self.park_until.is_some()
    }

    fn is_due(&self) -> bool {
        match self.status {
            Status::Open => true,
            Status::Waiting { until, .. } => until <= Instant::now(),
            Status::Finished(_) => false,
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
            _ => {
                self.uncounted_tries = self.uncounted_tries.saturating_add(1);
                match why {
                    Retry::Infrastructure(Some(delay)) => delay,
                    _ => backoff::temporary(self.uncounted_tries),
                }
            }
        };
        let until = Instant::now() + delay;
        self.status = Status::Waiting { until, why };
    }
}

impl<Db: InboxDatabase> Job<Db> {
    /// Moves on to the next task that is due. After the last it returns `false` and starts over.
    pub(crate) fn advance_to_due_task(&mut self) -> bool {
        let due = (self.current..self.tasks.len()).find(|task| self.tasks[*task].is_due());
        self.current = due.unwrap_or(0);
        due.is_some()
    }

    /// The task that [`advance_to_due_task`](Self::advance_to_due_task) found.
    pub(crate) fn task(&self) -> &Task<Db> {
        &self.tasks[self.current]
    }

    pub(crate) fn task_mut(&mut self) -> &mut Task<Db> {
        &mut self.tasks[self.current]
    }

    /// Records the outcome of the current task. One that is to be tried again at once stays the current one.
    pub(crate) fn record(&mut self, outcome: Outcome) {
        match outcome {
            Err(Retry::Requeue) => {}
            Err(Retry::Regroup(limit)) => self.group_limit = Some(limit),
            Err(why) => {
                self.task_mut().wait(why);
                self.group_limit = Some(1);
                self.current += 1;
            }
            Ok(finished) => {
                self.task_mut().status = Status::Finished(finished);
                self.current += 1;
            }
        }
    }

    /// What was finished may not be durable: every task runs again.
    pub(crate) fn reopen(&mut self) {
        self.group_limit = Some(1);
        for task in &mut self.tasks {
            task.status = Status::Open;
        }
    }

    /// Whether it has one consumer and no past.
    pub(crate) const fn is_fresh(&self) -> bool {
        self.group_limit.is_none()
    }

    pub(crate) fn id(&self, from: IdFrom) -> Result<MessageId, IdProblem> {
        match &self.receipt.stored {
            Some(Stored { id: Some(id), .. }) => Ok(id.clone()),
            _ => self.route.id_of(&self.envelope, from),
        }
    }

    /// Whether the delivery can no longer be settled, so that the broker sends another.
    pub(crate) fn is_void(&self) -> bool {
        self.receipt.settle.is_void(&self.token)
    }

    /// Whether the broker can take the delivery back for this delay at no cost.
    pub(crate) fn broker_can_delay(&self, delay: Duration, why: Retry) -> bool {
        let capabilities = &self.route.capabilities;
        let is_free = match why {
            Retry::Failed(_) => true,
            Retry::Conflict => false,
            // A broker that counts hand-backs would in the end drop a message that is not to blame.
            _ => !capabilities.counts_hand_backs,
        };
        // Once one consumer has stored the message, the others finish here and it is acked.
        let is_stored = self.tasks.iter().any(|task| {
            matches!(
                task.status,
                Status::Finished(Finished::DeadLetter | Finished::Parked)
            )
        });
        is_free && !is_stored && capabilities.longest_delay >= Some(delay)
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
    fn ordering_key(&self) -> Option<OrderingKey> {
        self.ordering_key
    }
}
