//! Counts the unfinished rows. Every count is capped, reads no finished rows, and locks nothing.
//!
//! One process counts for all, and publishes the result as a report. That may be old, so no safety check uses it.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, SystemTime};

use indexmap::IndexMap;
use serde::{Deserialize, Serialize};

use crate::db::database::Storage;
use crate::db::driver::dialect::{Dialect, count_up_to};
use crate::db::driver::query::{all_rows, one_row, run};
use crate::db::driver::table_names::TableNames;
use crate::db::tables::limits::{LimitRows, RateLimitHold, RateLimitWait};
use crate::db::tables::outbox::{OutboxRows, OutboxSize};
use crate::db::tables::reports::{Report, ReportRows};
use crate::db::tables::stored::heads::{followers, select_retrying};
use crate::db::tables::stored::{OldestRows, StoredRows};
use crate::db::values::letter_status::ALL_OPEN_LETTERS;
use crate::db::values::status::MessageStatus::{Pending, Processing, Stopped, Waiting};
use crate::db::values::status::{IS_CLAIMED, IS_NOT_OVER};

const MAX_COUNT: u64 = OutboxSize::MAX_COUNT;

/// The number of messages that are not finished. Each count stops at [`OutboxSize::MAX_COUNT`].
///
/// # Examples
///
/// ```
/// # use inbox_runtime::admin::{Admin, AdminError};
/// # async fn example(admin: Admin<sqlx::Postgres>) -> Result<(), AdminError> {
/// let unfinished = admin.status().await?.unfinished;
/// println!("{} dead letters, {} waiting", unfinished.dead_letters, unfinished.waiting);
/// # Ok(())
/// # }
/// ```
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize)]
#[non_exhaustive]
pub struct Unfinished {
    /// Open dead letters.
    pub dead_letters: u64,
    /// Messages that are waiting for an attempt, a scheduled time or an earlier message with their ordering key.
    pub waiting: u64,
    /// Ordering keys whose first message is a dead letter, or keeps others waiting while it is retried.
    pub blocked_keys: u64,
    /// Unsent outbox messages.
    pub outbox: OutboxSize,
}

/// The form of [`Unfinished`] in a report. Other versions read it, so it does not follow the CLI's JSON.
#[derive(Serialize, Deserialize)]
#[serde(remote = "Unfinished", default = "Unfinished::default")]
struct ReportedUnfinished {
    dead_letters: u64,
    waiting: u64,
    blocked_keys: u64,
    #[serde(with = "ReportedOutboxSize")]
    outbox: OutboxSize,
}

/// The form of [`OutboxSize`] in a report, where each count has the name of its rows' status.
#[derive(Serialize, Deserialize)]
#[serde(remote = "OutboxSize")]
struct ReportedOutboxSize {
    pending: u64,
    scheduled: u64,
    #[serde(rename = "waiting")]
    deferred: u64,
    dead: u64,
    resending: u64,
    #[serde(with = "crate::serde_time")]
    lag: Duration,
}

/// One consumer's share of the first [`MAX_COUNT`] rows in some state.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct Tally {
    pub(crate) consumer: Option<String>,
    pub(crate) count: u64,
    /// When the first of them entered that state.
    pub(crate) since: SystemTime,
    /// The id of a row in the largest group of them. Alerts quote its error, which a report must not keep.
    pub(crate) example: i64,
    /// The size of that group.
    pub(crate) alike: u64,
}

/// One consumer's messages in the database, apart from the delayed and scheduled ones.
#[derive(Debug, Clone, Copy, Default, Serialize, Deserialize)]
pub(crate) struct StoredBacklog {
    /// The messages that only wait for their turn, at a worker or at a rate limit.
    pub(crate) due: u64,
    /// The messages that a process has leased.
    pub(crate) running: u64,
    /// The messages behind the heads of blocked keys.
    pub(crate) blocked: u64,
}

/// Everything that the status and the gauges say about unfinished rows.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct RowCounts {
    /// When counting began, by the database's clock.
    pub(crate) counted_at: SystemTime,
    /// The age at which newer counts are overdue, so that readers count for themselves.
    pub(crate) lifetime: Duration,
    #[serde(with = "ReportedUnfinished")]
    pub(crate) unfinished: Unfinished,
    /// One for each recorded consumer that may have any such messages.
    pub(crate) backlogs: IndexMap<String, StoredBacklog>,
    /// Grouped by cause.
    pub(crate) dead_letters: Vec<Tally>,
    /// The sources of those that reached no consumer.
    pub(crate) unrouted_sources: Vec<String>,
    /// The dead letters that block their keys.
    pub(crate) dead_heads: Vec<Tally>,
    /// One for each consumer that has unfinished rows, even if its record was deleted.
    pub(crate) oldest: IndexMap<String, OldestRows>,
    /// The most messages come first.
    #[serde(default)]
    pub(crate) rate_limits: Vec<RateLimitWait>,
    #[serde(default)]
    pub(crate) holds: Vec<RateLimitHold>,
}

impl Report for RowCounts {
    const KIND: &'static str = "counts";
}

impl RowCounts {
    /// Counts the rows. This needs a transaction, and changes the planner's settings for the rest of it.
    pub(crate) async fn count<Db: Storage>(
        conn: &mut Db::Connection,
        statements: &Db::Statements,
    ) -> sqlx::Result<Self> {
        // PostgreSQL would otherwise scan the finished rows first, and take as long to compile a count as to run it.
        if !Db::BY_INDEX.is_empty() {
            run::<Db>(conn, Db::BY_INDEX.join("; ")).await?;
        }
        let (tables, counted_at) = (Db::table_names(statements), Db::now(conn).await?);
        let open = format!("{} WHERE {ALL_OPEN_LETTERS}", tables.dead_letters);
        let dead_letters = tally::<Db>(conn, "last_failed_at", "cause", &open).await?;
        // A stopped row has no next attempt. `end_lease` sets that column to the time at which the row was stopped,
        // so it tells how long the key has been blocked.
        let stopped = format!("{} WHERE status = {Stopped}", tables.messages);
        let dead_heads = tally::<Db>(conn, "next_attempt_at", "status", &stopped).await?;
        let unrouted_sources = match dead_letters.iter().any(|it| it.consumer.is_none()) {
            true => unrouted_sources::<Db>(conn, &open).await?,
            false => Vec::new(),
        };
        let waiting = waiting::<Db>(conn, tables).await?;
        let mut active = active_consumers::<Db>(conn, statements).await?;
        let oldest = oldest::<Db>(conn, statements, &active, counted_at).await?;
        active.extend(dead_heads.iter().filter_map(|it| it.consumer.clone()));
        let mut limits = LimitRows::<Db>::new(conn, statements);
        let (rate_limits, holds) = (limits.waits(MAX_COUNT).await?, limits.holds().await?);
        let (mut backlogs, mut blocked_keys) =
            (IndexMap::new(), dead_heads.iter().map(|it| it.count).sum());
        for consumer in recorded::<Db>(conn, tables, active).await? {
            let (mut backlog, retrying_heads) = backlog::<Db>(conn, tables, &consumer).await?;
            for limited in rate_limits.iter().filter(|it| it.consumer == consumer) {
                backlog.due = MAX_COUNT.min(backlog.due + limited.messages);
            }
            backlogs.insert(consumer, backlog);
            blocked_keys += retrying_heads;
        }
        Ok(Self {
            counted_at,
            lifetime: Duration::ZERO,
            unfinished: Unfinished {
                dead_letters: dead_letters.iter().map(|it| it.count).sum(),
                waiting,
                blocked_keys: MAX_COUNT.min(blocked_keys),
                outbox: OutboxRows::<Db>::new(conn, statements).size().await?,
            },
            backlogs,
            dead_letters,
            dead_heads,
            unrouted_sources,
            oldest,
            rate_limits,
            holds,
        })
    }

    /// Returns `false` if these counts are too old to show, or if the clock was set back since.
    pub(crate) fn is_fresh(&self, now: SystemTime) -> bool {
        let age = now.duration_since(self.counted_at);
        age.is_ok_and(|age| age < self.lifetime)
    }
}

/// Counts each consumer's `rows`, which is the SQL that follows FROM, in groups by the column `group`.
async fn tally<Db: Dialect>(
    conn: &mut Db::Connection,
    time: &str,
    group: &str,
    rows: &str,
) -> sqlx::Result<Vec<Tally>> {
    let select = format!(
        "SELECT consumer_name, count(*) AS found, min(id) AS example, {} AS earliest \
         FROM (SELECT id, consumer_name, {group}, {time} AS since FROM {rows} LIMIT {MAX_COUNT}) AS sample \
         GROUP BY consumer_name, {group} ORDER BY found DESC, example",
        earliest::<Db>()
    );
    let mut tallies = BTreeMap::new();
    for row in all_rows::<Db>(conn, select).await? {
        let (consumer, since) = (row.optional_text("consumer_name")?, row.time("earliest")?);
        let alike = row.integer("found")?;
        let tally = tallies.entry(consumer.clone()).or_insert(Tally {
            consumer,
            count: 0,
            since,
            example: row.integer("example")?,
            alike,
        });
        tally.count += alike;
        tally.since = tally.since.min(since);
    }
    Ok(tallies.into_values().collect())
}

/// Returns the minimum of the column `since` in microseconds. A report cannot hold a time before 1970, or an infinite
/// one, so those are read as 1970.
fn earliest<Db: Dialect>() -> String {
    format!(
        "CASE WHEN min(since) BETWEEN '1970-01-02' AND '9999-01-01' THEN {} ELSE 0 END",
        Db::epoch_microseconds("min(since)")
    )
}

/// Returns the sources of the `open` dead letters that have no consumer.
async fn unrouted_sources<Db: Dialect>(
    conn: &mut Db::Connection,
    open: &str,
) -> sqlx::Result<Vec<String>> {
    let select = format!(
        "SELECT DISTINCT source FROM (SELECT source, consumer_name FROM {open} LIMIT {MAX_COUNT}) AS sample \
         WHERE consumer_name IS NULL"
    );
    all_rows::<Db>(conn, select)
        .await?
        .iter()
        .map(|row| row.text(0))
        .collect()
}

/// Returns the number of waiting messages.
async fn waiting<Db: Dialect>(conn: &mut Db::Connection, tables: &TableNames) -> sqlx::Result<u64> {
    let messages = &tables.messages;
    // The index of ordering keys also has the pending and the stopped heads, and either can reach its own cap.
    let followers = match Db::HAS_PARTIAL_INDEXES {
        true => &format!(
            "(SELECT status FROM {messages} WHERE ordering_key IS NOT NULL AND {IS_NOT_OVER} \
             ORDER BY consumer_name, ordering_key LIMIT {}) AS keyed",
            3 * MAX_COUNT
        ),
        false => messages,
    };
    let [pending, waiting] = [(messages, Pending), (followers, Waiting)]
        .map(|(rows, status)| count_up_to(MAX_COUNT, &format!("{rows} WHERE status = {status}")));
    let row = one_row::<Db>(conn, format!("SELECT {pending} + {waiting}")).await?;
    Ok(MAX_COUNT.min(row.integer(0)?))
}

/// Returns the consumers that have `pending` or claimed rows. Others cost no statement.
async fn active_consumers<Db: Dialect>(
    conn: &mut Db::Connection,
    statements: &Db::Statements,
) -> sqlx::Result<BTreeSet<String>> {
    let mut active = BTreeSet::from_iter(
        StoredRows::<Db>::new(conn, statements)
            .consumers_with_pending()
            .await?,
    );
    let claimed = format!(
        "SELECT DISTINCT consumer_name FROM ({}) AS claimed",
        select_claimed(&Db::table_names(statements).messages)
    );
    for row in all_rows::<Db>(conn, claimed).await? {
        active.insert(row.text(0)?);
    }
    Ok(active)
}

/// Finds the oldest rows of each consumer.
async fn oldest<Db: Dialect>(
    conn: &mut Db::Connection,
    statements: &Db::Statements,
    active: &BTreeSet<String>,
    now: SystemTime,
) -> sqlx::Result<IndexMap<String, OldestRows>> {
    let previous = ReportRows::<Db>::new(conn, statements)
        .get::<RowCounts>("")
        .await?;
    let previous = previous.map(|(it, _)| it.oldest).unwrap_or_default();
    // A consumer is missing from `active` if its only row was released between the two queries for that.
    let names = active.iter().chain(previous.keys());
    let mut consumers = IndexMap::<_, _>::from_iter(names.map(|name| (name.clone(), Vec::new())));
    let (mut rows, mut all) = (StoredRows::<Db>::new(conn, statements), IndexMap::new());
    for (name, id) in rows.without_head().await? {
        consumers.entry(name).or_default().push(id);
    }
    for (name, without_head) in consumers {
        let found = rows
            .oldest(&name, previous.get(&name), &without_head, now)
            .await?;
        if !found.rows.is_empty() || found.blocking.is_some() {
            all.insert(name, found);
        }
    }
    Ok(all)
}

/// Returns those of the `active` consumers that have a record.
async fn recorded<Db: Dialect>(
    conn: &mut Db::Connection,
    tables: &TableNames,
    mut active: BTreeSet<String>,
) -> sqlx::Result<Vec<String>> {
    let mut recorded = Vec::new();
    if !active.is_empty() {
        let select = format!("SELECT consumer_name FROM {}", tables.consumers);
        for row in all_rows::<Db>(conn, select).await? {
            recorded.extend(active.take(&row.text(0)?));
        }
    }
    Ok(recorded)
}

/// Counts one consumer's backlog, and its heads that block their keys while they are retried.
async fn backlog<Db: Dialect>(
    conn: &mut Db::Connection,
    tables: &TableNames,
    consumer: &str,
) -> sqlx::Result<(StoredBacklog, u64)> {
    let name = Db::text_literal(consumer);
    let moving = one_row::<Db>(conn, select_moving::<Db>(tables, &name)).await?;
    let blocked = one_row::<Db>(conn, select_blocked::<Db>(tables, &name)).await?;
    let backlog = StoredBacklog {
        due: MAX_COUNT.min(moving.integer("due_rows")?),
        running: moving.integer("running_rows")?,
        blocked: blocked.integer("blocked_rows")?,
    };
    Ok((backlog, blocked.integer("found")?))
}

fn select_claimed(table: &str) -> String {
    format!(
        "SELECT consumer_name, status, ordering_key, delayed_since FROM {table} WHERE {IS_CLAIMED} \
         ORDER BY claimed_at LIMIT {MAX_COUNT}"
    )
}

/// Counts the running rows, the pending rows that are due, and the due rows of ordering keys that are moving.
///
/// The search starts from the heads, so it need not read the rows of a blocked or delayed key. A head that has just
/// ended counts too, because a key with a fast handler spends much of its time in that state. A head that was delayed
/// does not, or the backlog would jump at each of its retries. Each ORDER BY selects an index: with only a LIMIT, the
/// planner may prefer to scan the table.
pub(in crate::db) fn select_moving<Db: Dialect>(tables: &TableNames, consumer: &str) -> String {
    let table = &tables.messages;
    let is_ours = format!("consumer_name = {consumer}");
    let is_due = Db::is_reached("next_attempt_at", Db::CURRENT_TIME);
    let [new, retries] = [0, 1].map(|is_retry| {
        format!(
            "SELECT * FROM (SELECT ordering_key, delayed_since FROM {table} WHERE status = {Pending} AND {is_ours} \
             AND is_retry = {is_retry} AND {is_due} ORDER BY next_attempt_at LIMIT {MAX_COUNT}) AS sample"
        )
    });
    let (claimed, followers) = (
        select_claimed(table),
        followers::<Db>(tables, consumer, MAX_COUNT),
    );
    format!(
        "WITH due AS ({new} UNION ALL {retries}), \
         claimed AS ({claimed}), \
         moving AS (SELECT ordering_key AS head_key FROM due WHERE delayed_since IS NULL \
             UNION SELECT ordering_key FROM claimed WHERE {is_ours} AND delayed_since IS NULL), \
         queued AS (SELECT next_attempt_at FROM moving AS head CROSS JOIN {followers} LIMIT {MAX_COUNT}) \
         SELECT count(*) + CASE WHEN count(*) < {MAX_COUNT} \
                 THEN (SELECT count(*) FROM queued WHERE {is_due}) ELSE 0 END AS due_rows, \
             (SELECT count(*) FROM claimed WHERE {is_ours} AND status = {Processing}) AS running_rows FROM due"
    )
}

/// Counts the retrying heads, and the rows behind those and the dead ones.
pub(in crate::db) fn select_blocked<Db: Dialect>(tables: &TableNames, consumer: &str) -> String {
    let (table, is_ours) = (&tables.messages, format!(" AND consumer_name = {consumer}"));
    format!(
        "WITH retrying AS ({retrying}), \
         blocking AS (SELECT head_key FROM retrying UNION ALL SELECT * FROM ( \
             SELECT ordering_key FROM {table} WHERE status = {Stopped}{is_ours} LIMIT {MAX_COUNT}) AS dead), \
         behind AS (SELECT next_attempt_at FROM blocking AS head CROSS JOIN {followers} LIMIT {MAX_COUNT}) \
         SELECT count(*) AS found, (SELECT count(*) FROM behind) AS blocked_rows FROM retrying",
        retrying = select_retrying::<Db>(tables, &is_ours, MAX_COUNT),
        followers = followers::<Db>(tables, consumer, MAX_COUNT),
    )
}
