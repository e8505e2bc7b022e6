//! The error type of `Admin`.

use inbox_core::schema::InvalidTableNames;

use crate::db::{BlockingSession, MessageRecord, RerunRecord};
use crate::wording::quoted;

/// An error from an [`Admin`](super::Admin) method.
///
/// If an action on a single entry fails, nothing was changed, unless the error is
/// [`CommitInDoubt`](Self::CommitInDoubt). A bulk action keeps the changes that it made before the error, and you can
/// run it again.
///
/// # Examples
///
/// ```
/// # use inbox_runtime::admin::{Admin, AdminError};
/// # use inbox_runtime::InboxDatabase;
/// # async fn example<Db: InboxDatabase>(admin: Admin<Db>) -> Result<(), AdminError> {
/// match admin.as_operator("ada").dead_letters().discard(7).await {
///     Ok(()) | Err(AdminError::DeadLetterNotFound { .. }) => println!("the dead letter is gone"),
///     Err(error) => return Err(error),
/// }
/// # Ok(()) }
/// ```
#[derive(thiserror::Error)]
#[non_exhaustive]
pub enum AdminError {
    /// A table or schema name is invalid.
    #[error(transparent)]
    InvalidTableNames(#[from] InvalidTableNames),
    /// The tables are missing or outdated, or the database failed the startup checks.
    #[error("cannot open the inbox tables: {}", problems.join("; "))]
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
    /// The filter has neither message ids nor a tenant.
    #[error("the filter would select every message; pass a message id or a tenant")]
    EmptyFilter,
    /// The filter of a bulk action has neither a [`consumer`](super::Filter::consumer) nor
    /// [`all_consumers`](super::Filter::all_consumers).
    #[error(
        "this would affect every consumer, including those of other services; add `--consumer NAME` if the command \
         has that option, or `--all-consumers`, which also covers messages that no handler took (in code, \
         `Filter::consumer` or `Filter::all_consumers`)"
    )]
    NoConsumer,
    /// A message id in the filter exists in several [scopes](crate::SourceConfig::id_scope).
    #[error("the id {} matches several messages; pass one of {}", quoted(id), serde_json::json!(matches))]
    AmbiguousId {
        /// The id in the filter.
        id: String,
        /// The matching ids, each with its scope.
        matches: Vec<String>,
    },
    /// Payloads cannot be erased, because they are still needed.
    #[error(
        "unfinished messages cannot be erased; let them finish, or dead-letter the waiting messages and discard the \
         dead letters and unsent messages; a message that shows only steps may still be retried, until a day after its \
         last attempt"
    )]
    Unfinished {
        /// The unfinished rows, up to 50 of each kind.
        records: Vec<MessageRecord>,
    },
    /// An erasure may have left some of the selected messages' data.
    #[error("{erased} erased, but some data may be left: {}", left.join(". Also, "))]
    PartlyErased {
        /// The number of rows that were changed.
        erased: u64,
        /// One sentence for each place, with its reason and its remedy.
        left: Vec<String>,
    },
    /// The dead letter no longer has its message.
    #[error(
        "dead letter {id} cannot be replayed, because an operator or the purge has erased its payload"
    )]
    Erased {
        /// The id of the dead letter.
        id: i64,
    },
    /// A text argument, such as the operator's name, is blank or cannot be saved.
    #[error("{} is not a valid {what}: {problem}", quoted(text))]
    InvalidText {
        /// The kind of argument, for example "operator name".
        what: &'static str,
        /// The rejected value.
        text: String,
        /// Why the value was rejected.
        problem: String,
    },
    /// The dead letter does not exist.
    #[error("dead letter {id} does not exist; it may have been discarded")]
    DeadLetterNotFound {
        /// The requested id.
        id: i64,
    },
    /// A replay could apply the dead letter's message twice, or after later messages of its ordering key.
    #[error(
        "dead letter {id} (`{reason}`) needs a forced replay, because {explanation}; if your data shows that this is \
         safe, run `{command}`"
    )]
    NeedsForce {
        /// The id of the dead letter.
        id: i64,
        /// The [reason](super::DeadLetterEntry::reason) why the message was dead-lettered.
        reason: super::DeadLetterReason,
        /// Why a replay is not safe.
        explanation: &'static str,
        /// The weakest command of the CLI that accepts this risk. In code, `--all --force` is
        /// [`force_replay_all`](super::DeadLetters::force_replay_all), and `ID --force` is
        /// [`force_replay`](super::DeadLetters::force_replay).
        command: String,
    },
    /// The dead letter's id belongs to another message. [`ReplayCheck::cases`](super::ReplayCheck::cases) has the ways
    /// to resolve it.
    #[error(
        "dead letter {id} (`{reason}`) cannot be replayed, because {explanation}; to see what you can do, run \
         `inbox dead-letters show {id}`"
    )]
    IdTaken {
        /// The id of the dead letter.
        id: i64,
        /// The [reason](super::DeadLetterEntry::reason) why the message was dead-lettered.
        reason: super::DeadLetterReason,
        /// Why this replay is not safe.
        explanation: &'static str,
    },
    /// Another open dead letter has the same consumer and message id. Only one of them can be processed.
    #[error(
        "dead letter {id} cannot be replayed, because dead letter {other} has the same message id; to see what you can \
         do, run `inbox dead-letters show {}`",
        id.max(other)
    )]
    Conflict {
        /// The id of the dead letter that was to be replayed.
        id: i64,
        /// The id of the conflicting dead letter.
        other: i64,
    },
    /// While the dead letter was being discarded, it was replayed or its message failed again.
    #[error(
        "dead letter {id} was reopened or replayed while it was being discarded; check it and try again"
    )]
    Changed {
        /// The id of the dead letter.
        id: i64,
    },
    /// The dead letter cannot be discarded, because that would not stop its replay.
    #[error(
        "dead letter {id} was not deleted, because its replay waits or runs as message {waiting}; unless it has \
         started, you can stop it with `inbox waiting dead-letter {waiting}`"
    )]
    ReplayQueued {
        /// The id of the dead letter.
        id: i64,
        /// The row id of the waiting or running message.
        waiting: i64,
    },
    /// The consumer has never run with the source that messages were to be reassigned to.
    #[error(
        "the consumer `{consumer}` has never listened to a source `{name}`; check the name, or deploy that version \
         first"
    )]
    SourceNotFound {
        /// The consumer's name.
        consumer: String,
        /// The requested source.
        name: String,
    },
    /// No waiting message has this row id.
    #[error("message {id} is not waiting; it may be running, processed or dead-lettered")]
    NotWaiting {
        /// The requested id.
        id: i64,
    },
    /// The message does not block an ordering key.
    #[error(
        "message {head} does not block an ordering key; it may have been resumed, skipped or discarded"
    )]
    NotBlocked {
        /// The requested id.
        head: i64,
    },
    /// The message that blocks an ordering key is not dead.
    #[error(
        "stored message {head} is still being retried; run `inbox waiting retry {head}` to retry it now, or \
         `inbox waiting dead-letter {head}` to continue without it"
    )]
    StillRetrying {
        /// The id of the stored message.
        head: i64,
    },
    /// The message that blocks an ordering key has no open dead letter to replay.
    #[error(
        "stored message {head} cannot be resumed: its dead letter is not open; if a later version has changed it, \
         use that version's tools, and if it was deleted or closed manually, skip the message"
    )]
    NoDeadLetter {
        /// The id of the stored message.
        head: i64,
    },
    /// The rate limit, or its key, has no hold to end.
    #[error(
        "the rate limit {} has no hold {}; `inbox status` lists the holds",
        quoted(limit),
        key.as_deref().map_or_else(|| "without a key".to_owned(), |key| format!("for the key {}", quoted(key)))
    )]
    NotHeld {
        /// The name of the limit.
        limit: String,
        /// The key that was given.
        key: Option<String>,
    },
    /// The outbox has no such message to retry or discard.
    #[error("the outbox has no {wanted} {id}; it may have been sent, retried or discarded")]
    NotInOutbox {
        /// The requested id.
        id: i64,
        /// The kind of message that the action needs, for example "dead letter".
        wanted: &'static str,
    },
    /// The rerun id was already used with a different filter.
    #[error(
        "the rerun id {} was used by {} with a different filter ({}); choose a new id, or use that filter to \
         continue the rerun",
        quoted(&record.id), quoted(&record.by), record.filter
    )]
    RerunIdUsed {
        /// The earlier rerun with this id.
        record: Box<RerunRecord>,
    },
    /// Another transaction on the same message did not finish in time.
    #[error("{subject} is locked by a running handler or another operator; try again")]
    Busy {
        /// The target of the action, for example "dead letter 7".
        subject: String,
        /// The database's error, if there was one.
        #[source]
        source: Option<sqlx::Error>,
    },
    /// Reading the tables takes too long, and the inbox is waiting for a lock, as during a blocked migration of its
    /// own tables.
    #[error(
        "the inbox's tables cannot be read: {session}; ask its owner to end that transaction, or use \
         `pg_terminate_backend`"
    )]
    Locked {
        /// The session that holds the lock.
        session: BlockingSession,
    },
    /// The COMMIT timed out or lost its connection, so the change may or may not have been made.
    #[error(
        "the commit was not confirmed, so {subject} may or may not have changed; it is safe to try again"
    )]
    CommitInDoubt {
        /// The target of the action, for example "dead letter 7".
        subject: String,
        /// The error that the COMMIT returned.
        source: sqlx::Error,
    },
    /// No inbox has recorded its retention in these tables, so nothing can be purged.
    #[error(
        "no inbox has recorded its retention in these tables, so it is not safe to purge; start an inbox first, or \
         wait 5 minutes after resetting a retention"
    )]
    NoRetention,
    /// No inbox with this consumer has started on these tables.
    #[error(
        "the consumer `{name}` does not exist; run `inbox consumers list` to see all consumers"
    )]
    ConsumerNotFound {
        /// The requested name.
        name: String,
    },
    /// No inbox has run this consumer with [`Retention::partitioned`](crate::config::Retention::partitioned).
    #[error(
        "the consumer `{name}` is not configured for partitions; first deploy it with `created_at` on its handlers and \
         `Retention::partitioned`"
    )]
    NotPartitioned {
        /// The consumer's name.
        name: String,
    },
    /// Partitions were requested for more than a year ahead.
    #[error("cannot create partitions {} ahead; choose at most 366 days", crate::wording::format_duration(*ahead))]
    TooFarAhead {
        /// The requested time.
        ahead: std::time::Duration,
    },
    /// A statement failed or timed out.
    #[error("a database operation failed")]
    Database(#[from] sqlx::Error),
}

inbox_core::debug_as_display!(AdminError);

impl AdminError {
    /// Returns `true` if the error is about one dead letter or message, so an action on several can continue.
    ///
    /// # Examples
    ///
    /// ```no_run
    /// # use inbox_runtime::admin::{Admin, AdminError};
    /// # use inbox_runtime::InboxDatabase;
    /// # async fn example<Db: InboxDatabase>(admin: Admin<Db>) -> Result<(), AdminError> {
    /// let operator = admin.as_operator("ada");
    /// for id in [7, 8, 9] {
    ///     match operator.dead_letters().discard(id).await {
    ///         Err(error) if error.concerns_one_entry() => eprintln!("{error}"),
    ///         result => result?,
    ///     }
    /// }
    /// # Ok(()) }
    /// ```
    #[must_use]
    pub const fn concerns_one_entry(&self) -> bool {
        matches!(
            self,
            Self::DeadLetterNotFound { .. }
                | Self::NeedsForce { .. }
                | Self::Erased { .. }
                | Self::IdTaken { .. }
                | Self::Conflict { .. }
                | Self::Changed { .. }
                | Self::ReplayQueued { .. }
                | Self::NotWaiting { .. }
                | Self::NotBlocked { .. }
                | Self::StillRetrying { .. }
                | Self::NoDeadLetter { .. }
                | Self::NotInOutbox { .. }
                | Self::Busy { .. }
        )
    }

    pub(super) fn busy(subject: &str, source: Option<sqlx::Error>) -> Self {
        let subject = subject.to_owned();
        Self::Busy { subject, source }
    }
}
