//! Why an operation on dead letters can fail.

use inbox_core::{DeadLetterReason, InvalidTableNames};

/// Why something could not be done with dead letters. Nothing was changed then, unless it says otherwise.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum DeadLetterError {
    /// A table or schema name cannot be used.
    #[error(transparent)]
    Names(#[from] InvalidTableNames),
    /// The tables are missing or older than this version, or the database cannot hold an inbox.
    #[error("the dead letters cannot be opened: {}", problems.join("; "))]
    Unusable {
        /// One sentence for each problem.
        problems: Vec<String>,
    },
    /// The operator's name cannot be stored.
    #[error("{by:?} cannot be noted as who did it: {problem}")]
    Operator {
        /// The name.
        by: String,
        /// What is wrong with it.
        problem: &'static str,
    },
    /// There is no such entry.
    #[error(
        "there is no dead letter {id}: it was discarded, or the number is another one; list them"
    )]
    Unknown {
        /// The number asked for.
        id: i64,
    },
    /// Its message has no id under which its consumer could claim it.
    #[error(
        "dead letter {id} cannot be replayed: consumer `{consumer}` cannot claim it, because {problem}; have the producer \
         send the message again with an id, then discard the entry"
    )]
    NoUsableId {
        /// The entry.
        id: i64,
        /// The consumer.
        consumer: String,
        /// What is wrong with the id.
        problem: String,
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
    /// A transaction on the same message did not end in time.
    #[error(
        "dead letter {id} is in use: a copy of its message is in flight, or somebody else acts on it; try again"
    )]
    Busy {
        /// The entry.
        id: i64,
        /// What the database answered, if it did.
        #[source]
        source: Option<sqlx::Error>,
    },
    /// The connection was lost while COMMIT was under way, so that it may have taken effect.
    #[error(
        "whether it was done to dead letter {id} is not known; do it again: it is never done twice"
    )]
    Unconfirmed {
        /// The entry.
        id: i64,
        /// What the database or the connection answered, if anything.
        #[source]
        source: Option<sqlx::Error>,
    },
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

impl DeadLetterError {
    /// Whether it is about one entry, so that the next one can be tried.
    pub(super) const fn concerns_one_entry(&self) -> bool {
        matches!(
            self,
            Self::Unknown { .. }
                | Self::NoUsableId { .. }
                | Self::NeedsForce { .. }
                | Self::Beside { .. }
                | Self::Changed { .. }
                | Self::Busy { .. }
        )
    }
}
