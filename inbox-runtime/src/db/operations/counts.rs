//! Counts the unfinished rows. Every count is capped, reads no finished rows, and locks nothing.
//!
//! One process counts for all, and publishes the result as a report. That may be old, so no safety check uses it.

use std::collections::BTreeSet;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use indexmap::IndexMap;
use serde::{Deserialize, Serialize};

use crate::db::database::Storage;
use crate::db::driver::dialect::{Dialect, age, count_up_to};
use crate::db::driver::query::{all_rows, one_row, run};
use crate::db::driver::table_names::TableNames;
use crate::db::tables::dead_letters::ALL_OPEN_LETTERS;
use crate::db::tables::outbox::{OutboxRows, OutboxSize};
use crate::db::tables::reports::Report;
use crate::db::tables::stored::{Stalled, StoredRows};
use crate::db::values::status::MessageStatus::{Pending, Stopped, Waiting};
use crate::db::values::status::{IS_CLAIMED, IS_NOT_OVER};

const MAX_COUNT: u64 = OutboxSize::MAX_COUNT;

/// The number of rows to search for the oldest waiting message.
const SAMPLE: u64 = 10_000;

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
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct Unfinished {
    /// Open dead letters.
    pub dead_letters: u64,
    /// Messages that are waiting for an attempt, a scheduled time or an earlier message with their ordering key.
    pub waiting: u64,
    /// How long the oldest waiting message has been overdue or failing.
    #[serde(with = "crate::serde_time")]
    pub oldest_waiting: Duration,
    /// Ordering keys that are blocked by a dead letter.
    pub blocked_keys: u64,
    /// Unsent outbox messages.
    pub outbox: OutboxSize,
}

/// One consumer's share of the first [`MAX_COUNT`] rows in some state.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct Tally {
    pub(crate) consumer: Option<String>,
    pub(crate) count: u64,
    /// When the first of them entered that state.
    pub(crate) since: SystemTime,
}

/// Everything that the status and the gauges say about unfinished rows.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct RowCounts {
    /// When counting began, by the database's clock.
    pub(crate) counted_at: SystemTime,
    /// The age at which newer counts are overdue, so that readers count for themselves.
    pub(crate) lifetime: Duration,
    pub(crate) unfinished: Unfinished,
    /// The messages that only wait for their turn, for each recorded consumer that may have any.
    pub(crate) due: IndexMap<String, u64>,
    pub(crate) dead_letters: Vec<Tally>,
    pub(crate) blocked_keys: Vec<Tally>,
    /// One for each consumer that has pending messages.
    pub(crate) stalled: Vec<Stalled>,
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
        let dead_letters = tally::<Db>(conn, "last_failed_at", &open).await?;
        // `next_attempt_at` is set together with the status.
        let stopped = format!("{} WHERE status = {Stopped}", tables.messages);
        let blocked_keys = tally::<Db>(conn, "next_attempt_at", &stopped).await?;
        let (waiting, oldest_waiting) = waiting::<Db>(conn, tables).await?;
        let stalled = StoredRows::<Db>::new(conn, statements).stalled().await?;
        Ok(Self {
            counted_at,
            lifetime: Duration::ZERO,
            unfinished: Unfinished {
                dead_letters: dead_letters.iter().map(|it| it.count).sum(),
                waiting,
                oldest_waiting,
                blocked_keys: blocked_keys.iter().map(|it| it.count).sum(),
                outbox: OutboxRows::<Db>::new(conn, statements).size().await?,
            },
            due: due::<Db>(conn, tables, &stalled).await?,
            dead_letters,
            blocked_keys,
            stalled,
        })
    }

    /// Returns `false` if these counts are too old to show, or if the clock was set back since.
    pub(crate) fn is_fresh(&self, now: SystemTime) -> bool {
        let age = now.duration_since(self.counted_at);
        age.is_ok_and(|age| age < self.lifetime)
    }
}

/// Counts each consumer's `rows`, which is the SQL that follows FROM.
async fn tally<Db: Dialect>(
    conn: &mut Db::Connection,
    time: &str,
    rows: &str,
) -> sqlx::Result<Vec<Tally>> {
    let select = format!(
        "SELECT consumer_name, count(*) AS found, {} AS earliest \
         FROM (SELECT consumer_name, {time} AS since FROM {rows} LIMIT {MAX_COUNT}) AS sample GROUP BY consumer_name",
        Db::epoch_microseconds("min(since)")
    );
    let rows = all_rows::<Db>(conn, select).await?;
    let tallies = rows.iter().map(|row| {
        Ok(Tally {
            consumer: row.optional_text("consumer_name")?,
            count: row.integer("found")?,
            // A report cannot hold an earlier time.
            since: row.time("earliest")?.max(UNIX_EPOCH),
        })
    });
    tallies.collect()
}

/// Returns the number of waiting messages, and how long the oldest has waited.
async fn waiting<Db: Dialect>(
    conn: &mut Db::Connection,
    tables: &TableNames,
) -> sqlx::Result<(u64, Duration)> {
    let TableNames {
        messages, attempts, ..
    } = tables;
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
    let select = format!(
        "SELECT {pending} + {waiting} AS waiting_rows, (SELECT {age} FROM ( \
             SELECT COALESCE(not_before, received_at, \
                 (SELECT first_failed_at FROM {attempts} AS failed \
                  WHERE failed.message_id = waiting.message_id AND failed.consumer_name = waiting.consumer_name), \
                 stored_at) AS since \
             FROM {messages} AS waiting WHERE status = {Pending} LIMIT {SAMPLE}) AS sample) AS oldest_age",
        age = age::<Db>("min(since)"),
    );
    let row = one_row::<Db>(conn, select).await?;
    Ok((
        MAX_COUNT.min(row.integer("waiting_rows")?),
        Duration::from_micros(row.integer("oldest_age")?),
    ))
}

/// Counts the due messages of the recorded consumers that have `pending` or claimed rows. Others cost no statement.
async fn due<Db: Dialect>(
    conn: &mut Db::Connection,
    tables: &TableNames,
    pending: &[Stalled],
) -> sqlx::Result<IndexMap<String, u64>> {
    let (mut active, mut due) = (BTreeSet::new(), IndexMap::new());
    active.extend(pending.iter().map(|it| it.consumer.clone()));
    let claimed = format!(
        "SELECT DISTINCT consumer_name FROM ({}) AS claimed",
        select_claimed(&tables.messages)
    );
    for row in all_rows::<Db>(conn, claimed).await? {
        active.insert(row.text(0)?);
    }
    if active.is_empty() {
        return Ok(due);
    }
    let recorded = format!("SELECT consumer_name FROM {}", tables.consumers);
    for row in all_rows::<Db>(conn, recorded).await? {
        if let Some(consumer) = active.take(&row.text(0)?) {
            let select = select_due::<Db>(&tables.messages, &consumer);
            let count = one_row::<Db>(conn, select).await?.integer(0)?;
            due.insert(consumer, MAX_COUNT.min(count));
        }
    }
    Ok(due)
}

fn select_claimed(table: &str) -> String {
    format!(
        "SELECT consumer_name, ordering_key FROM {table} WHERE {IS_CLAIMED} ORDER BY claimed_at LIMIT {MAX_COUNT}"
    )
}

/// Counts the pending rows that are due, and the due rows of ordering keys that are moving.
///
/// The search starts from the heads, so it need not read the rows of a blocked or delayed key. A head that has just
/// ended counts too, because a key with a fast handler spends much of its time in that state. Each ORDER BY selects
/// an index: with only a LIMIT, the planner may prefer to scan the table.
fn select_due<Db: Dialect>(table: &str, consumer: &str) -> String {
    let is_ours = format!("consumer_name = {}", Db::text_literal(consumer));
    let is_due = Db::is_reached("next_attempt_at", Db::CURRENT_TIME);
    let [new, retries] = [0, 1].map(|is_retry| {
        format!(
            "SELECT * FROM (SELECT ordering_key FROM {table} WHERE status = {Pending} AND {is_ours} \
             AND is_retry = {is_retry} AND {is_due} ORDER BY next_attempt_at LIMIT {MAX_COUNT}) AS sample"
        )
    });
    let of_key = format!("{table} WHERE {is_ours} AND ordering_key = moving_key AND {IS_NOT_OVER}");
    // With a plain join, or with `=` on the status, PostgreSQL may choose a plan that reads other keys' rows.
    let followers = match Db::HAS_LATERAL {
        true => format!(
            "LATERAL (SELECT next_attempt_at FROM {of_key} AND status >= {Waiting} \
             ORDER BY status, id LIMIT {MAX_COUNT}) AS follower"
        ),
        false => format!("{of_key} AND status = {Waiting}"),
    };
    let claimed = select_claimed(table);
    format!(
        "WITH due AS ({new} UNION ALL {retries}), \
         claimed AS ({claimed}), \
         moving AS (SELECT ordering_key AS moving_key FROM due \
             UNION SELECT ordering_key FROM claimed WHERE {is_ours}), \
         queued AS (SELECT next_attempt_at FROM moving CROSS JOIN {followers} LIMIT {MAX_COUNT}) \
         SELECT count(*) + CASE WHEN count(*) < {MAX_COUNT} \
             THEN (SELECT count(*) FROM queued WHERE {is_due}) ELSE 0 END FROM due"
    )
}
