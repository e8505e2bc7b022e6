//! What one pass through the steps comes to, for one message and one consumer.

use std::time::Duration;

/// Finished or to be tried again: there is no third, so nothing is lost.
pub(crate) type Outcome = Result<Finished, Retry>;

/// The database has the message, so its delivery may be acked.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Finished {
    Processed,
    Duplicate,
    DeadLetter,
    /// It waits in the database for its next attempt.
    Parked,
    /// It waits in the database for its stored handler.
    Stored,
}

/// Why a message is tried again. Only `Failed` can have cost it an attempt.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Retry {
    /// Its handler failed: after this delay.
    Failed(Duration),
    /// It conflicted with another transaction: soon, from memory.
    Conflict,
    /// Its connection failed: from memory, which knows how often.
    LostConnection,
    /// It was refused like all before it: kept in hand until one succeeds.
    Paused,
    /// Another process works on a copy, or has taken over the lease.
    InProgressElsewhere,
    /// The database or the configuration failed: after this delay, or the usual back-off.
    Infrastructure(Option<Duration>),
    /// COMMIT got no answer; the next claim tells what became of it.
    UnknownCommit,
    /// It goes back to the peer that waits for it, with a reply that says why. Another try is up to that peer.
    Refused,
    /// The shutdown dropped its handler.
    CutOff,
    /// It did not get its turn: back to the front of the queue.
    Requeue,
    /// Back to the front of the queue, for a group of at most so many.
    Regroup(usize),
}

impl Retry {
    /// At once, in a transaction of its own.
    pub(crate) const ALONE: Self = Self::Regroup(1);
}
