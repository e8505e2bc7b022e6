//! The error type of `Admin`.

use inbox_core::InvalidTableNames;

use crate::db::{DeadLetterReason, ReplayRecord};

/// An error from an [`Admin`](super::Admin) method.
///
/// An action on a single entry has changed nothing, unless the error is [`CommitInDoubt`](Self::CommitInDoubt). A bulk
/// action keeps the changes that it made before the error, and can be run again.
#[derive(thiserror::Error)]
#[non_exhaustive]
pub enum AdminError {
    /// A table or schema name is invalid.
    #[error(transparent)]
    InvalidTableNames(#[from] InvalidTableNames),
    /// The tables are missing or outdated, or the database cannot hold an inbox.
    #[error("the inbox tables cannot be opened: {}", problems.join("; "))]
    InvalidSchema {
        /// One sentence for each problem.
        problems: Vec<String>,
    },
    /// The filter has a condition that this method does not support.
    #[error("the filter condition `{condition}` does not apply to {operation}")]
    UnsupportedFilter {
        /// The name of the [`Filter`](super::Filter) method that set the condition.
        condition: &'static str,
        /// The operation, for example "listing dead letters".
        operation: &'static str,
    },
    /// A text argument, such as the operator's name, is blank or cannot be stored.
    #[error("{text:?} is not a valid {what}: {problem}")]
    InvalidText {
        /// The role of the text.
        what: &'static str,
        /// The text.
        text: String,
        /// What is wrong with it.
        problem: String,
    },
    /// The dead letter does not exist.
    #[error("dead letter {id} does not exist; it may have been discarded")]
    DeadLetterNotFound {
        /// The requested id.
        id: i64,
    },
    /// The dead letter's message has a claim, so a normal replay would be a duplicate.
    #[error(
        "dead letter {id} (`{reason}`) can only be replayed by force, because {explanation}; fix the data by hand and discard \
         it, or run the handler again with `force_replay`"
    )]
    NeedsForce {
        /// The dead letter.
        id: i64,
        /// Its reason.
        reason: DeadLetterReason,
        /// Why a replay is not safe.
        explanation: &'static str,
    },
    /// Another open dead letter has the same consumer and message id. Only one of them can be processed.
    #[error(
        "dead letter {id} cannot be replayed: dead letter {other} is open with the same consumer and message id; \
         discard one of them"
    )]
    Conflict {
        /// The dead letter.
        id: i64,
        /// The other one.
        other: i64,
    },
    /// The dead letter was reopened or replayed while it was being discarded.
    #[error(
        "dead letter {id} was reopened or replayed while it was being discarded; check it and try again"
    )]
    Changed {
        /// The dead letter.
        id: i64,
    },
    /// The stored message does not block an ordering key.
    #[error(
        "stored message {head} does not block an ordering key; it may have been resumed, skipped or discarded"
    )]
    NotBlocked {
        /// The requested id.
        head: i64,
    },
    /// The message that blocks an ordering key has no open dead letter to replay.
    #[error(
        "stored message {head} cannot be resumed: its dead letter was deleted or closed by hand; skip it"
    )]
    NoDeadLetter {
        /// The stored message.
        head: i64,
    },
    /// The outbox has no such message to retry or discard.
    #[error("the outbox has no {wanted} {id}; it may have been sent, retried or discarded")]
    NotInOutbox {
        /// The requested id.
        id: i64,
        /// The kind of message that the action needs, for example "dead letter".
        wanted: &'static str,
    },
    /// The replay id was already used with a different filter.
    #[error(
        "the replay id {:?} was used by {:?} with a different filter, {}; choose a new id, or use that filter to continue",
        record.id, record.by, record.filter
    )]
    ReplayIdUsed {
        /// The replay that has the id.
        record: Box<ReplayRecord>,
    },
    /// Another transaction on the same message did not end in time.
    #[error("{subject} is in use by a message in flight or by another operator; try again")]
    Busy {
        /// The target of the action, for example "dead letter 7".
        subject: String,
        /// The database's error, if there was one.
        #[source]
        source: Option<sqlx::Error>,
    },
    /// The connection was lost during COMMIT, so the change may have been made.
    #[error("it is unknown whether {subject} was changed; repeating the action is safe")]
    CommitInDoubt {
        /// The target of the action, for example "dead letter 7".
        subject: String,
        /// The error of the COMMIT.
        source: sqlx::Error,
    },
    /// No inbox has recorded how long rows are kept, so nothing can be purged.
    #[error(
        "no inbox has stored its retention in these tables, and a shorter one would let redeliveries run twice; start an \
         inbox first"
    )]
    NoRetention,
    /// No inbox with this consumer has started on these tables.
    #[error("there is no consumer `{name}`; `inbox consumers list` shows the names")]
    ConsumerNotFound {
        /// The requested name.
        name: String,
    },
    /// A statement failed or timed out.
    #[error("the database failed")]
    Database(#[from] sqlx::Error),
}

inbox_core::debug_in_words!(AdminError);

impl AdminError {
    /// Returns `true` if a bulk action can continue with the next entry.
    pub(super) const fn concerns_one_entry(&self) -> bool {
        matches!(
            self,
            Self::DeadLetterNotFound { .. }
                | Self::NeedsForce { .. }
                | Self::Conflict { .. }
                | Self::Changed { .. }
                | Self::Busy { .. }
        )
    }

    pub(super) fn busy(subject: &str, source: Option<sqlx::Error>) -> Self {
        let subject = subject.to_owned();
        Self::Busy { subject, source }
    }
}
