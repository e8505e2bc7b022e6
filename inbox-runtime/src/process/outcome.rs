//! The result of one pass, for one message and one consumer.

use std::time::Duration;

use crate::db::DeadLetterReason;

/// A message is either finished or must be tried again. There is no third case, so none is lost.
pub(crate) type Outcome = Result<Finished, Retry>;

/// The database has taken responsibility for the message.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Finished {
    Processed,
    Duplicate,
    DeadLetter(DeadLetterReason),
    /// The message is a copy of one that an operator has discarded.
    Discarded,
    /// The message waits in the database for its next attempt.
    Parked,
    /// The message waits in the database for its stored handler.
    Stored,
}

/// The message must be tried again.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Retry {
    pub(crate) cause: Cause,
    /// `None` leaves the delay to the message's [backoff](super::MessageProgress::next_delay).
    pub(crate) after: Option<Duration>,
}

/// The reason for a retry. Only `Failed` can have cost an attempt.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Cause {
    /// The handler failed. `chose_delay` is `true` if it asked for the delay.
    Failed { attempts: u32, chose_delay: bool },
    /// A fault is likely to pass soon, or affects all messages alike.
    Fault(Fault),
    /// A lasting fault affects this message but perhaps not others, so it should make room for them.
    Postponed(Fault),
    /// Another process is handling a copy, or has taken over the lease.
    InProgressElsewhere,
    /// COMMIT was not confirmed. The next claim shows whether it succeeded.
    UnknownCommit,
    /// The shutdown dropped the handler.
    Aborted,
    /// The message did not run, and can run immediately.
    Requeue,
    /// The message can run immediately, in a group of at most this size.
    Regroup(usize),
    /// The message did not run, and must be parked behind the rows of its ordering key. Up to this many later messages
    /// may be parked with it.
    Behind(usize),
    /// The message did not run, and waits for the rows of its ordering key, which are running.
    Draining,
}

/// A cause of failure for which the message is not responsible.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Fault {
    Conflict,
    Connection,
    /// The session may have had stale cached state. Only a run on a fresh one can tell.
    StaleSession,
    Outage,
    Schema,
    /// One of the inbox's own tables rejected a row, such as a published message.
    InboxTable,
    /// One of the inbox's own statements failed.
    OwnStatement,
    /// An argument of the handler cannot be provided, or its rate limit is unknown.
    Configuration,
    /// The dead-letter hook has met one of the faults above.
    Hook,
    /// The handler has postponed the message.
    NotReady,
    /// The caller has seen every recent message fail, so it blames the running version instead of this message.
    Deploy,
}

impl Retry {
    /// Runs the message again immediately, in its own transaction.
    pub(crate) const ALONE: Self = Self::new(Cause::Regroup(1));
    pub(crate) const REQUEUE: Self = Self::new(Cause::Requeue);
    /// Parks the message and all later ones of its ordering key.
    pub(crate) const BEHIND: Self = Self::new(Cause::Behind(usize::MAX));
    pub(crate) const INFRASTRUCTURE: Self = Self::new(Cause::Fault(Fault::OwnStatement));
    pub(crate) const IN_PROGRESS_ELSEWHERE: Self = Self::new(Cause::InProgressElsewhere);
    pub(crate) const UNKNOWN_COMMIT: Self = Self::new(Cause::UnknownCommit);
    pub(crate) const ABORTED: Self = Self::new(Cause::Aborted);

    pub(crate) const fn new(cause: Cause) -> Self {
        Self { cause, after: None }
    }

    pub(crate) const fn after(mut self, delay: Duration) -> Self {
        self.after = Some(delay);
        self
    }
}
