//! Why an operator's act can fail.

use std::fmt;

use inbox_core::InvalidTableNames;

use crate::db::{DeadLetterReason, ReplayRecord};

/// Why an operator's act could not be done. Nothing was changed then, unless it says otherwise.
#[derive(thiserror::Error)]
#[non_exhaustive]
pub enum OperatorError {
    /// A table or schema name cannot be used.
    #[error(transparent)]
    Names(#[from] InvalidTableNames),
    /// The tables are missing or older than this version, or the database cannot hold an inbox.
    #[error("the inbox tables cannot be opened: {}", problems.join("; "))]
    Unusable {
        /// One sentence for each problem.
        problems: Vec<String>,
    },
    /// A text cannot be stored, such as the operator's name.
    #[error("{text:?} cannot be noted as {what}: {problem}")]
    InvalidText {
        /// What the text was to say.
        what: &'static str,
        /// The text.
        text: String,
        /// What is wrong with it.
        problem: String,
    },
    /// There is no such dead letter.
    #[error(
        "there is no dead letter {id}: it was discarded, or the number is another one; list them"
    )]
    Unknown {
        /// The number asked for.
        id: i64,
    },
    /// Its claim stays, so an ordinary replay would be a duplicate.
    #[error(
        "dead letter {id} (`{reason}`) is not replayed without force, because {why}; see to it by hand and discard the \
         entry, or withdraw the claim and run the handler with `replay_anyway`"
    )]
    NeedsForce {
        /// The entry.
        id: i64,
        /// Its reason.
        reason: DeadLetterReason,
        /// What has to be decided.
        why: &'static str,
    },
    /// Another open entry has the same consumer and message id, and only one of them can be processed.
    #[error(
        "dead letter {id} cannot be replayed: dead letter {other} is open under the same consumer and message id; discard \
         the one that is not wanted"
    )]
    Beside {
        /// The entry.
        id: i64,
        /// The other one.
        other: i64,
    },
    /// It was opened again, or replayed, while it was being discarded.
    #[error(
        "dead letter {id} was opened again or replayed while it was being discarded; look at it, then decide again"
    )]
    Changed {
        /// The entry.
        id: i64,
    },
    /// The message does not hold up an aggregate.
    #[error(
        "stored message {head} stops no aggregate: it was resumed, skipped or discarded, or the number is another one; \
         list the stopped aggregates"
    )]
    NotStopped {
        /// The number asked for.
        head: i64,
    },
    /// The head of a stopped aggregate has no open dead letter that could be replayed.
    #[error(
        "stored message {head} cannot be resumed: its dead letter was deleted or closed by hand; skip it"
    )]
    NoDeadLetter {
        /// The head.
        head: i64,
    },
    /// The outbox has no such message that could be retried or discarded.
    #[error(
        "the outbox has no {wanted} {id}: it was sent, retried or discarded, or the number is another one; list them"
    )]
    NotInOutbox {
        /// The number asked for.
        id: i64,
        /// What the act takes, such as "dead letter".
        wanted: &'static str,
    },
    /// The id belongs to a replay of other messages.
    #[error(
        "the replay id {:?} was used by {:?} for another selection, {}; choose a new id, or give that selection to continue",
        record.id, record.by, record.selection
    )]
    ReplayIdUsed {
        /// The replay that has the id.
        record: Box<ReplayRecord>,
    },
    /// A transaction on the same message did not end in time.
    #[error(
        "{subject} is in use: a message that it concerns is in flight, or somebody else acts on it; try again"
    )]
    Busy {
        /// What was acted on, such as "dead letter 7".
        subject: String,
        /// What the database answered, if it did.
        #[source]
        source: Option<sqlx::Error>,
    },
    /// The connection was lost while COMMIT was under way, so that it may have taken effect.
    #[error("whether {subject} was changed is not known; do it again: it is never done twice")]
    Unconfirmed {
        /// What was acted on, such as "dead letter 7".
        subject: String,
        /// What the database or the connection answered, if anything.
        #[source]
        source: Option<sqlx::Error>,
    },
    /// Nobody has said how long rows are kept.
    #[error(
        "no inbox has stored its retention in these tables, and a shorter one would let redeliveries run twice; let one \
         run for some seconds, with a source and its `report_interval`"
    )]
    NoRetention,
    /// A statement took too long.
    #[error("{what} took longer than its limit")]
    Hung {
        /// What took so long.
        what: &'static str,
    },
    /// The database answered with an error.
    #[error("the database failed")]
    Database(#[from] sqlx::Error),
}

inbox_core::debug_in_words!(OperatorError);

impl OperatorError {
    /// Whether it is about one entry, so that the next one can be tried.
    pub(super) const fn concerns_one_entry(&self) -> bool {
        matches!(
            self,
            Self::Unknown { .. }
                | Self::NeedsForce { .. }
                | Self::Beside { .. }
                | Self::Changed { .. }
                | Self::Busy { .. }
        )
    }
}

/// What a transaction acts on, for its errors.
#[derive(Clone, Copy)]
pub(super) enum Subject<'a> {
    DeadLetter(i64),
    Head(i64),
    Replay(&'a str),
    Outbox,
    #[cfg(feature = "dashboard")]
    Waiting,
}

impl Subject<'_> {
    pub(super) fn busy(self, source: Option<sqlx::Error>) -> OperatorError {
        let subject = self.to_string();
        OperatorError::Busy { subject, source }
    }

    pub(super) fn unconfirmed(self, source: Option<sqlx::Error>) -> OperatorError {
        let subject = self.to_string();
        OperatorError::Unconfirmed { subject, source }
    }
}

impl fmt::Display for Subject<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::DeadLetter(id) => write!(f, "dead letter {id}"),
            Self::Head(row) => write!(f, "stored message {row}"),
            Self::Replay(id) => write!(f, "replay {id:?}"),
            Self::Outbox => f.write_str("the outbox"),
            #[cfg(feature = "dashboard")]
            Self::Waiting => f.write_str("a waiting message"),
        }
    }
}
