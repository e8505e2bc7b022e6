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

/// The reason why a message must be tried again. Only `Failed` costs an attempt.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Retry {
    /// The handler failed. `is_requested` is `true` if it chose the delay itself.
    Failed {
        delay: Duration,
        attempts: u32,
        is_requested: bool,
    },
    /// The message was a [probe](super::Message::is_probe), and it failed.
    ProbeFailed { retry_after: Option<Duration> },
    /// The transaction conflicted with another one.
    Conflict,
    /// The connection failed while the handler ran.
    LostConnection,
    /// A lasting fault affects this message but perhaps not others, so it should make room for them.
    Postponed { delay: Duration, fault: Fault },
    /// Another process is handling a copy, or has taken over the lease.
    InProgressElsewhere,
    /// The database or the configuration failed. Without a delay, the usual backoff applies.
    Infrastructure(Option<Duration>),
    /// COMMIT got no response. The next claim shows whether it succeeded.
    UnknownCommit,
    /// The sender gets a reply that explains the error, and decides whether to try again.
    Refused,
    /// The shutdown dropped the handler.
    Aborted,
    /// The message did not run, and can run immediately.
    Requeue,
    /// The message can run immediately, in a group of at most this size.
    Regroup(usize),
}

/// A cause of failure for which the message is not responsible.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Fault {
    Conflict,
    Connection,
    Outage,
    Schema,
    /// One of the inbox's own tables rejected a row, such as a published message.
    InboxTable,
    /// One of the inbox's own statements failed.
    OwnStatement,
    /// An argument of the handler cannot be provided.
    Configuration,
    /// The handler has postponed the message.
    NotReady,
}

impl Retry {
    /// Runs the message again immediately, in its own transaction.
    pub(crate) const ALONE: Self = Self::Regroup(1);
}
