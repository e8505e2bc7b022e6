//! The claim: the row whose insert decides whether a message is new or a duplicate.

use std::borrow::Cow;
use std::sync::Arc;
use std::time::Duration;

use inbox_core::{Envelope, MessageId, PayloadHash};

use super::dialect::Dialect;
use super::driver::{Driver, Query, Row};
use super::session::Sessions;
use crate::db::dead_letter::{DeadLetterEntry, DeadLetterReason, FailureText};

/// The columns that identify a message in each table.
pub(super) const KEY_COLUMNS: &str = "message_id, consumer_name";

/// The condition for the key that [`ClaimKey::query`] binds.
pub(super) const BY_KEY: &str = "message_id = $1 AND consumer_name = $2";

/// The condition for a stored or parked message that is still to be tried.
pub(super) const IS_OPEN: &str = "status IN ('waiting', 'pending', 'processing')";

/// The answer to claims that followed the end of another transaction, if they were made. Their error is theirs alone.
pub(crate) type NextClaimed = Option<sqlx::Result<Vec<ClaimOutcome>>>;

/// How a database claims messages.
pub(crate) trait Claiming: Sessions {
    /// Begins a transaction and inserts the claims as the first thing in it. Answers in their order.
    fn claim(
        conn: &mut Self::Connection,
        statements: &Self::Statements,
        state: &mut Self::State,
        claims: &Claims<'_>,
    ) -> impl Future<Output = sqlx::Result<Vec<ClaimOutcome>>> + Send;

    /// What exists under keys of one consumer that could not be claimed, in their order.
    fn existing(
        conn: &mut Self::Connection,
        statements: &Self::Statements,
        state: &mut Self::State,
        keys: &[ClaimKey<'_>],
    ) -> impl Future<Output = sqlx::Result<Vec<ExistingClaim>>> + Send;

    /// Like [`existing`](Self::existing), and rolls back. A database may claim `next` in the same round trip.
    fn skip(
        conn: &mut Self::Connection,
        statements: &Self::Statements,
        state: &mut Self::State,
        keys: &[ClaimKey<'_>],
        _next: Option<&Claims<'_>>,
    ) -> impl Future<Output = sqlx::Result<(Vec<ExistingClaim>, NextClaimed)>> + Send {
        async move {
            let existing = Self::existing(conn, statements, state, keys).await?;
            Self::roll_back(conn, statements, state).await?;
            Ok((existing, None))
        }
    }

    /// The mark of the committed claim, if there is one. First waits for the transaction marked `awaited` to end,
    /// because its COMMIT may still be on the way.
    fn committed_mark(
        conn: &mut Self::Connection,
        statements: &Self::Statements,
        state: &mut Self::State,
        key: ClaimKey<'_>,
        awaited: Option<&str>,
    ) -> impl Future<Output = sqlx::Result<Option<String>>> + Send;
}

/// Deletes a claim and returns whether there was one.
pub(crate) async fn delete<Db: Dialect>(
    conn: &mut Db::Connection,
    statements: &Db::Statements,
    key: ClaimKey<'_>,
) -> sqlx::Result<bool> {
    let processed = &Db::table_names(statements).processed;
    let delete = key.query::<Db>(format!("DELETE FROM {processed} WHERE {BY_KEY}"));
    Ok(delete.execute(conn).await? > 0)
}

/// Deletes the claim of the open transaction. One that stayed would make an unprocessed message a duplicate.
pub(crate) async fn withdraw<Db: Dialect>(
    conn: &mut Db::Connection,
    statements: &Db::Statements,
    key: ClaimKey<'_>,
) -> sqlx::Result<()> {
    let is_deleted = delete::<Db>(conn, statements, key).await?;
    is_deleted.then_some(()).ok_or_else(not_withdrawn)
}

pub(super) fn not_withdrawn() -> sqlx::Error {
    sqlx::Error::Protocol("the claim could not be deleted (a trigger on the table?)".to_owned())
}

/// A won claim, from a row that begins with its attempts, starts, and whether it is dead or parked.
pub(super) fn read_history<Db: Driver>(row: &Row<Db>, mark: String) -> sqlx::Result<ClaimOutcome> {
    let dead = row.flag(2)?.then_some(StoredAs::Dead);
    let parked = row.flag(3)?.then_some(StoredAs::Parked);
    Ok(ClaimOutcome::Won {
        counted: AttemptCounts::new(row.integer(0)?, row.integer(1)?),
        kept: dead.or(parked),
        mark: Some(mark),
    })
}

/// The key of a claim.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ClaimKey<'a> {
    /// The consumer's name.
    pub consumer: &'a str,
    /// The message's id.
    pub message_id: &'a str,
}

impl<'a> ClaimKey<'a> {
    /// The key under which the consumer of a dead letter claims it; `None` without a consumer or a usable id.
    pub(crate) fn of_dead_letter(entry: &'a DeadLetterEntry) -> Option<Self> {
        let is_usable = |id: &&str| {
            entry.reason != DeadLetterReason::InvalidId.as_str() && MessageId::new(id).is_ok()
        };
        Some(Self {
            consumer: entry.consumer.as_deref()?,
            message_id: entry.message_id.as_deref().filter(is_usable)?,
        })
    }

    /// A statement with the message id as `$1` and the consumer as `$2`.
    pub(super) fn query<Db: Driver>(self, text: String) -> Query<'a, Db> {
        Query::new(text).id(self.message_id).id(self.consumer)
    }
}

/// A claim to insert.
#[derive(Debug)]
pub struct Claim<'a> {
    pub(crate) key: ClaimKey<'a>,
    pub(crate) message_type: Option<Cow<'a, str>>,
    pub(crate) correlation_id: Option<Cow<'a, str>>,
    pub(crate) payload_hash: PayloadHash,
    pub(crate) is_leased: bool,
}

impl<'a> Claim<'a> {
    /// The claim of a consumer on a message.
    #[must_use]
    pub fn new(key: ClaimKey<'a>, envelope: &'a Envelope) -> Self {
        Self {
            key,
            message_type: envelope.type_name().map(storable),
            correlation_id: envelope
                .correlation_id
                .as_deref()
                .map(|id| storable(Cow::Borrowed(id))),
            payload_hash: PayloadHash::of(&envelope.payload),
            is_leased: false,
        }
    }

    /// Says whether the message came from its consumer's own row in the database, which then need not be looked for.
    pub(crate) const fn leased(mut self, is_leased: bool) -> Self {
        self.is_leased = is_leased;
        self
    }

    /// Returns the key.
    #[must_use]
    pub const fn key(&self) -> ClaimKey<'a> {
        self.key
    }
}

/// Text for people in a form that every database takes: an id is refused instead, never changed.
pub(super) fn storable(text: Cow<'_, str>) -> Cow<'_, str> {
    if FailureText::takes(&text) {
        text
    } else {
        Cow::Owned(FailureText::new(text).as_str().to_owned())
    }
}

/// The claims of one transaction.
#[derive(Debug, Clone, Copy)]
pub struct Claims<'a> {
    /// The text that begins the transaction, of [`SessionConfig::begin_text`](crate::db::SessionConfig::begin_text).
    pub begin: &'a Arc<str>,
    /// What is claimed in it: at least one message, all of one consumer, of different ids and in the order of
    /// their bytes, so that two sessions never wait for each other.
    pub claims: &'a [Claim<'a>],
}

/// What is there under a key that could not be claimed.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub enum ExistingClaim {
    /// Nothing: a purge came in between, or something swallows claims.
    Absent,
    /// The claim of a message that was processed.
    Claim {
        /// The hash of its payload, where it was stored.
        payload_hash: Option<Vec<u8>>,
        /// How long ago it was made.
        age: Duration,
    },
}

/// The answer to a claim.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub enum ClaimOutcome {
    /// The message is ours to process.
    Won {
        /// What is counted against it so far.
        counted: AttemptCounts,
        /// Whether it is parked or a dead letter already.
        kept: Option<StoredAs>,
        /// What [`Session::find_claim`](crate::db::Session::find_claim) recognises this transaction by.
        mark: Option<String>,
    },
    /// Nothing was inserted. `Session::existing` must confirm that the claim exists,
    /// because a trigger can swallow an insert.
    Duplicate,
}

/// What is counted against a message.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
#[non_exhaustive]
pub struct AttemptCounts {
    /// Its failures.
    pub attempts: u32,
    /// Starts of an attempt that nobody saw end: each may have ended its process.
    pub starts: u32,
}

impl AttemptCounts {
    /// So many failures and starts.
    pub(crate) const fn new(attempts: u32, starts: u32) -> Self {
        Self { attempts, starts }
    }

    /// How many attempts are spent. Only a redelivery counts its start, so without a failure there was one more
    /// before it: the first delivery, which nobody saw end either.
    pub(crate) const fn all(self) -> u32 {
        match (self.attempts, self.starts) {
            (0, 0) => 0,
            (0, starts) => starts.saturating_add(1),
            (failures, starts) => failures.saturating_add(starts),
        }
    }
}

/// Where a consumer keeps a message that it could not process.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum StoredAs {
    /// As an open dead letter.
    Dead,
    /// Stored, or parked for its next attempt.
    Parked,
}

/// What is known of a claim after its transaction was lost.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum FoundClaim {
    /// No committed claim is visible. While a COMMIT may be in flight, this proves nothing.
    Absent,
    /// The claim is committed, by the transaction in question as far as the database can tell.
    Ours,
    /// The claim is committed, by another transaction.
    Foreign,
}
