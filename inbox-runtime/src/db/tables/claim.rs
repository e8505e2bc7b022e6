//! The claim: the row whose insert decides whether a message is new or a duplicate.

use std::borrow::Cow;
use std::collections::{BTreeSet, HashMap};
use std::time::{Duration, SystemTime};

use inbox_core::__internal::{PayloadHash, StoredId};

use crate::db::driver::begin::Begin;
use crate::db::driver::dialect::{Dialect, for_keys, time_literal};
use crate::db::driver::query::{Driver, Query, Row, one_by_one};
use crate::db::driver::table_names::TableNames;
use crate::db::driver::time::from_micros;
use crate::db::values::content::{Content, Difference};
use crate::db::values::dead_letter::{DeadLetterEntry, DeadLetterReason};
use crate::db::values::failure_text::storable;
use crate::db::values::status::MessageStatus;

/// The columns that identify a message in each table.
pub(in crate::db) const KEY_COLUMNS: &str = "message_id, consumer_name";

/// The condition for the key that [`ClaimKey::query`] binds.
pub(in crate::db) const BY_KEY: &str = "message_id = $1 AND consumer_name = $2";

const NOT_DELETED: &str = "the claim could not be deleted; check the table for a trigger";

/// The outcomes of claims made right after another transaction ended. An error here does not affect that transaction.
pub(crate) type NextClaimed = Option<sqlx::Result<Vec<ClaimOutcome>>>;

/// Reads a column of a claim, if the claim exists.
pub(in crate::db) async fn select<Db: Dialect>(
    conn: &mut Db::Connection,
    tables: &TableNames,
    key: ClaimKey<'_>,
    column: &str,
) -> sqlx::Result<Option<Row<Db>>> {
    for (table, by_key) in key.locations::<Db>(tables) {
        // Not cached, because a plan made for a small table would become slow as it grows.
        let select = key.query::<Db>(format!("SELECT {column} FROM {table} WHERE {by_key}"));
        if let Some(row) = select.uncached().optional(conn).await? {
            return Ok(Some(row));
        }
    }
    Ok(None)
}

/// Reads the watermark for a key with a creation time, if there is one. Call it after inserting or looking up claims.
pub(in crate::db) async fn watermark<Db: Dialect>(
    conn: &mut Db::Connection,
    statements: &Db::Statements,
    timed: Option<ClaimKey<'_>>,
) -> sqlx::Result<Option<SystemTime>> {
    let Some(key) = timed else {
        return Ok(None);
    };
    let select = Query::<Db>::new(Db::sql(statements).watermark.text());
    read_watermark(&select.id(key.consumer).all(conn).await?)
}

/// Reads the result of the `watermark` statement.
pub(in crate::db) fn read_watermark<Db: Driver>(
    rows: &[Row<Db>],
) -> sqlx::Result<Option<SystemTime>> {
    let time = rows
        .first()
        .map(|row| row.optional_integer(0))
        .transpose()?;
    Ok(time.flatten().map(from_micros))
}

/// Deletes the open transaction's claim, or fails. A leftover claim would make an unprocessed message a duplicate.
pub(crate) async fn withdraw<Db: Dialect>(
    conn: &mut Db::Connection,
    statements: &Db::Statements,
    key: ClaimKey<'_>,
) -> sqlx::Result<()> {
    for (table, by_key) in key.locations::<Db>(Db::table_names(statements)) {
        let mut delete = key.query::<Db>(format!("DELETE FROM {table} WHERE {by_key}"));
        // The text includes the message's creation time. Caching one statement for each message would push the
        // handler's own statements out of the driver's cache.
        if Db::HAS_PARTITIONS && key.has_created_at() {
            delete = delete.uncached();
        }
        if delete.execute(conn).await? > 0 {
            return Ok(());
        }
    }
    Err(sqlx::Error::Protocol(NOT_DELETED.to_owned()))
}

/// Like [`withdraw`], for several claims. Those that can only be in one table share a round trip.
pub(crate) async fn withdraw_all<Db: Dialect>(
    conn: &mut Db::Connection,
    statements: &Db::Statements,
    keys: &[ClaimKey<'_>],
) -> sqlx::Result<()> {
    let (tables, mut conditions) = (Db::table_names(statements), Vec::new());
    for &key in keys {
        if Db::HAS_PARTITIONS && key.has_created_at() {
            withdraw::<Db>(conn, statements, key).await?;
            continue;
        }
        let in_shard = in_shard(tables, &Db::text_literal(key.message_id.encoded()));
        conditions.push(key.condition::<Db>() + &in_shard);
    }
    let (table, count) = (&tables.processed, conditions.len());
    let delete = |rows: &str| format!("DELETE FROM {table} WHERE {rows}");
    let deletes = match tables.tenant {
        // A statement that names one tenant goes to one shard.
        Some(_) => conditions.iter().map(|row| delete(row)).collect(),
        None => for_keys::<Db>(conditions, delete),
    };
    if one_by_one::<Db>(conn, deletes).await? != count {
        return Err(sqlx::Error::Protocol(NOT_DELETED.to_owned()));
    }
    Ok(())
}

/// Returns the condition that leads Citus to the shard of the claim with this `id`, if claims are distributed.
fn in_shard(tables: &TableNames, id: &str) -> String {
    let condition = |tenant| format!(" AND tenant = {tenant}({id})");
    tables.tenant.as_ref().map(condition).unwrap_or_default()
}

/// Reads a won claim from a row that starts with the columns attempts, starts, is dead and is parked.
pub(in crate::db) fn read_history<Db: Driver>(
    row: &Row<Db>,
    mark: ClaimMark,
) -> sqlx::Result<ClaimOutcome> {
    let dead = row.flag(2)?.then_some(StoredAs::Dead);
    let parked = row.flag(3)?.then_some(StoredAs::Parked);
    Ok(ClaimOutcome::Won(Won {
        // Both are NULL for a message that has never failed.
        counted: AttemptCounts::new(
            row.optional_as(0)?.unwrap_or(0),
            row.optional_as(1)?.unwrap_or(0),
        ),
        kept: dead.or(parked),
        head: None,
        is_below_watermark: false,
        mark,
    }))
}

/// The key of a claim.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ClaimKey<'a> {
    /// The consumer's name.
    pub consumer: &'a str,
    /// The message's id and tenant.
    pub message_id: StoredId<'a>,
    /// The message's creation time, if its consumer reads one. It selects the claim's partition.
    pub created_at: Option<SystemTime>,
}

impl<'a> ClaimKey<'a> {
    /// Creates the key of a message without a creation time.
    #[must_use]
    pub const fn new(consumer: &'a str, message_id: StoredId<'a>) -> Self {
        Self {
            consumer,
            message_id,
            created_at: None,
        }
    }

    pub(in crate::db) const fn has_created_at(&self) -> bool {
        self.created_at.is_some()
    }

    /// Returns `true` if the purge may have deleted an earlier claim of this message.
    pub(in crate::db) fn is_below(&self, watermark: Option<SystemTime>) -> bool {
        self.has_created_at() && self.created_at < watermark
    }

    /// Returns each table that may hold this claim, with a condition for use with [`query`](Self::query).
    pub(in crate::db) fn locations<Db: Dialect>(
        self,
        tables: &TableNames,
    ) -> impl Iterator<Item = (&str, String)> + use<'_, Db> {
        let by_key = format!("{BY_KEY}{}", in_shard(tables, "$1"));
        let partitioned = self.created_at.filter(|_| Db::HAS_PARTITIONS).map(|time| {
            let time = time_literal::<Db>(time);
            (
                &*tables.partitioned,
                format!("{by_key} AND created_at = {time}"),
            )
        });
        let unpartitioned = (&*tables.processed, by_key);
        partitioned.into_iter().chain([unpartitioned])
    }

    /// Returns the claim key of a dead letter's message, or `None` if its consumer, id or creation time is unknown.
    pub(crate) fn of_dead_letter(entry: &'a DeadLetterEntry) -> Option<Self> {
        Self::of_forced_replay(entry).filter(|_| entry.reason != DeadLetterReason::InvalidCreatedAt)
    }

    /// Like [`of_dead_letter`](Self::of_dead_letter), but an invalid creation time counts as none.
    pub(crate) fn of_forced_replay(entry: &'a DeadLetterEntry) -> Option<Self> {
        Some(Self {
            consumer: entry.consumer.as_deref()?,
            message_id: entry.valid_id.as_ref()?.stored(),
            created_at: entry.created_at,
        })
    }

    /// Returns [`BY_KEY`] with literals, for a statement that shares its round trip.
    pub(in crate::db) fn condition<Db: Dialect>(self) -> String {
        let [id, consumer] = [self.message_id.encoded(), self.consumer].map(Db::text_literal);
        format!("message_id = {id} AND consumer_name = {consumer}")
    }

    /// Builds a query with the message id as `$1` and the consumer as `$2`.
    pub(in crate::db) fn query<Db: Driver>(self, text: String) -> Query<'a, Db> {
        Query::new(text)
            .id(self.message_id.encoded())
            .id(self.consumer)
    }
}

/// A claim to insert.
#[derive(Debug)]
pub struct Claim<'a> {
    pub(crate) key: ClaimKey<'a>,
    pub(crate) message_type: Option<Cow<'a, str>>,
    pub(crate) correlation_id: Option<Cow<'a, str>>,
    pub(crate) payload_hash: PayloadHash,
    pub(crate) lookup: HistoryLookup,
    /// Whether its commit also marks a leased row as done.
    pub(crate) is_leased: bool,
    /// The ordering key of a stored message.
    pub(crate) ordering_key: Option<&'a str>,
    /// The ordering key of an inline delivery. The claim looks for that key's unfinished rows.
    pub(crate) kept_key: Option<&'a str>,
    /// The name of the rerun that makes this claim, which must be the only one of its transaction.
    pub(crate) rerun: Option<&'a str>,
}

/// How much of a message's history its claim reads.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum HistoryLookup {
    /// Only whether there is a dead letter in any state, for a first delivery or an untried row. This costs no round trip, but may miss
    /// one that commits during the claim. If there is one, the outcome has `StoredAs::Unknown`.
    AnyDeadLetter,
    /// The attempts and the open dead letter, for a message that was leased from its consumer's own row.
    Failures,
    /// The attempts, the open dead letter and the parked copy.
    All,
}

/// Identifies the transaction that made a claim, also after it has ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ClaimMark {
    /// The random number that the transaction stores with each of its claims.
    pub(in crate::db) nonce: i64,
    /// The server's id for the transaction, on databases that need it to wait for the transaction's end.
    pub(in crate::db) transaction: i64,
}

impl ClaimMark {
    pub(in crate::db) fn random() -> Self {
        Self {
            nonce: fastrand::i64(1..),
            transaction: 0,
        }
    }
}

impl<'a> Claim<'a> {
    /// Creates a consumer's claim on a message.
    #[must_use]
    pub fn new(key: ClaimKey<'a>, content: impl Into<Content<'a>>) -> Self {
        let content = content.into();
        Self {
            key,
            message_type: content.message_type(),
            correlation_id: content
                .original
                .correlation_id
                .as_deref()
                .map(|id| storable(Cow::Borrowed(id))),
            payload_hash: content.payload_hash(),
            lookup: HistoryLookup::All,
            is_leased: false,
            ordering_key: None,
            kept_key: None,
            rerun: None,
        }
    }

    /// Sets how much history the claim reads. Defaults to all of it.
    #[must_use]
    pub const fn looking_up(mut self, lookup: HistoryLookup) -> Self {
        self.lookup = lookup;
        self
    }

    /// Makes this the claim of a rerun, if there is a name. It then wins unless that rerun has taken effect.
    pub(crate) const fn for_rerun(mut self, name: Option<&'a str>) -> Self {
        self.rerun = name;
        self
    }

    /// Returns the key.
    #[must_use]
    pub const fn key(&self) -> ClaimKey<'a> {
        self.key
    }
}

/// The claims of one transaction.
#[derive(Debug, Clone, Copy)]
pub struct Claims<'a> {
    /// The options of the transaction.
    pub begin: &'a Begin,
    /// One or more claims of the same consumer, with distinct ids. They are sorted bytewise, so that two sessions
    /// cannot deadlock.
    pub claims: &'a [Claim<'a>],
    /// Whether the transaction fails almost immediately when it meets a lock, on databases that are slow to detect
    /// deadlocks. Shared transactions lock their rows in no particular order.
    pub fails_on_lock: bool,
}

impl<'a> Claims<'a> {
    /// Returns the key with the earliest creation time, if any has one.
    pub(in crate::db) fn timed(&self) -> Option<ClaimKey<'a>> {
        let keys = self.claims.iter().map(Claim::key);
        keys.filter(ClaimKey::has_created_at)
            .min_by_key(|key| key.created_at)
    }

    /// Returns `true` if any claim looks up more than [`HistoryLookup::AnyDeadLetter`]. Then all of them do.
    pub(in crate::db) fn reads_history(&self) -> bool {
        let mut lookups = self.claims.iter().map(|claim| claim.lookup);
        lookups.any(|lookup| lookup != HistoryLookup::AnyDeadLetter)
    }

    /// Returns the ordering keys whose heads must be looked up.
    pub(in crate::db) fn kept_keys(&self) -> BTreeSet<&'a str> {
        self.claims.iter().filter_map(|it| it.kept_key).collect()
    }

    /// Marks the won claims whose ordering keys have unfinished rows. `heads` are the results of the `head` statement.
    pub(in crate::db) fn apply_heads<Db: Driver>(
        &self,
        heads: &[Row<Db>],
        outcomes: &mut [ClaimOutcome],
    ) -> sqlx::Result<()> {
        if heads.is_empty() {
            return Ok(());
        }
        let mut found = HashMap::with_capacity(heads.len());
        for row in heads {
            let head = match MessageStatus::parse(&row.text(1)?) {
                _ if row.flag(2)? => Head::Failed,
                Some(MessageStatus::Stopped) => Head::Failed,
                _ => Head::Moving,
            };
            found.insert(row.text(0)?, head);
        }
        for (claim, outcome) in self.claims.iter().zip(outcomes) {
            if let ClaimOutcome::Won(won) = outcome {
                won.head = claim.kept_key.and_then(|key| found.get(key).copied());
            }
        }
        Ok(())
    }

    /// Marks the won claims whose messages were created before the watermark.
    pub(in crate::db) fn apply_watermark(
        &self,
        watermark: Option<SystemTime>,
        outcomes: &mut [ClaimOutcome],
    ) {
        for (claim, outcome) in self.claims.iter().zip(outcomes) {
            if let ClaimOutcome::Won(won) = outcome {
                won.is_below_watermark = claim.key.is_below(watermark);
            }
        }
    }
}

/// The claim of a message that was processed.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct ExistingClaim {
    /// The payload's hash, if one was stored.
    pub payload_hash: Option<Vec<u8>>,
    /// The message's type, if it had one.
    pub message_type: Option<String>,
    /// The age of the claim. An imported claim may have no time, and then counts as new.
    pub age: Duration,
}

impl ExistingClaim {
    /// Reads a row that starts with the columns `payload_hash` and `message_type`.
    pub(in crate::db) fn read<Db: Driver>(row: &Row<Db>) -> sqlx::Result<Self> {
        Ok(Self {
            payload_hash: row.optional_bytes(0)?,
            message_type: row.optional_text(1)?,
            age: Duration::ZERO,
        })
    }

    /// Compares a message with the one that the claim was made for. Returns `None` for a copy.
    pub(crate) fn difference(&self, content: Content<'_>) -> Option<Difference> {
        let hash = content.payload_hash();
        let has_other_payload = hash.differs_from(self.payload_hash.as_deref());
        content.difference(self.message_type.as_deref(), has_other_payload)
    }
}

/// The result of inserting a claim.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum ClaimOutcome {
    /// The claim was inserted, or locked for a rerun, so this transaction may process the message.
    Won(Won),
    /// Nothing was inserted. `Session::existing` must confirm that the claim exists,
    /// because a trigger can swallow an insert.
    Duplicate,
}

/// What the database returned with a successful claim.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Won {
    /// The message's failures and unfinished starts so far.
    pub(crate) counted: AttemptCounts,
    /// Whether the message is already parked or dead-lettered.
    pub(crate) kept: Option<StoredAs>,
    /// The first unfinished row of the message's ordering key, if the claim has looked for one.
    pub(crate) head: Option<Head>,
    /// Whether the message is so old that the purge may have deleted an earlier claim of it.
    pub(crate) is_below_watermark: bool,
    /// Identifies this transaction to [`Session::find_claim`](crate::db::Session::find_claim).
    pub(crate) mark: ClaimMark,
}

impl ClaimOutcome {
    /// Returns the outcome of a claim that was won, and whose history was not read.
    pub(in crate::db) fn without_history(mark: ClaimMark, has_dead_letter: bool) -> Self {
        Self::Won(Won {
            counted: AttemptCounts::default(),
            kept: has_dead_letter.then_some(StoredAs::Unknown),
            head: None,
            is_below_watermark: false,
            mark,
        })
    }
}

/// A message's counts in the attempts table.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
#[non_exhaustive]
pub(crate) struct AttemptCounts {
    /// The number of failures.
    pub attempts: u32,
    /// The number of attempts that started and never finished. Each may have crashed its process.
    pub starts: u32,
}

impl AttemptCounts {
    pub(crate) const fn new(attempts: u32, starts: u32) -> Self {
        Self { attempts, starts }
    }

    /// Returns the number of attempts used. Only redeliveries record their start, so if there is no failure, the first
    /// delivery is an additional unfinished attempt.
    pub(crate) const fn all(self) -> u32 {
        match (self.attempts, self.starts) {
            (0, 0) => 0,
            (0, starts) => starts.saturating_add(1),
            (failures, starts) => failures.saturating_add(starts),
        }
    }
}

/// The form in which the database already holds an unprocessed message.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub(crate) enum StoredAs {
    /// An open or discarded dead letter.
    Dead,
    /// A stored message, or one that is parked until its next attempt.
    Parked,
    /// This message or another of its transaction has a dead letter. Only the full history shows whether it may run.
    Unknown,
}

/// The state of the first unfinished row of an ordering key.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Head {
    /// It is running, or waits for a process to take it.
    Moving,
    /// It has been delayed, replayed or dead-lettered, so its key may wait for long.
    Failed,
}

/// The state of a claim after the connection to its transaction was lost.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum FoundClaim {
    /// No committed claim is visible. While a COMMIT may be in flight, this proves nothing.
    Absent,
    /// The claim was committed by the transaction in question, as far as the database can tell.
    Ours,
    /// The claim was committed by another transaction.
    Foreign,
}
