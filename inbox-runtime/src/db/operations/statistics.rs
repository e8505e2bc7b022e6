//! Measures the backlog and the size of the tables. Counts are bounded, and nothing is locked.

use std::io;
use std::time::{Duration, SystemTime};

use serde::{Deserialize, Serialize};

use inbox_core::schema::TableKind;
use indexmap::IndexMap;

use super::retention::{Expiry, PurgeTarget, is_needed};
use crate::db::database::Storage;
use crate::db::driver::dialect::{Dialect, age, count_up_to, time_literal};
use crate::db::driver::query::{Query, one_row, run};
use crate::db::driver::table_names::TableNames;
use crate::db::driver::time::microseconds;
use crate::db::tables::claim::{self, BY_KEY, ClaimKey};
use crate::db::tables::dead_letters::IS_OPEN_LETTER;
use crate::db::tables::outbox::{OutboxRows, OutboxSize};
use crate::db::values::status::MessageStatus::{Pending, Stopped, Waiting};
use crate::db::values::status::{IS_CLAIMED, IS_NOT_OVER, MessageStatus};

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

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct TableSize {
    /// The table's name, without its schema.
    pub(crate) name: String,
    /// The exact count up to [`OutboxSize::MAX_COUNT`], and the database's estimate above that.
    pub(crate) rows: u64,
    /// The size including indexes.
    pub(crate) bytes: u64,
    /// The longest retention of any owner's rows.
    pub(crate) retention: Option<Duration>,
    /// The longest time for which any owner's oldest row has been expired.
    pub(crate) purge_lag: Option<Duration>,
    /// The age of the oldest row that the purge may delete once it expires.
    pub(crate) oldest: Option<Duration>,
}

/// One consumer's share of the first [`MAX_COUNT`] rows in some state.
pub(crate) struct Tally {
    pub(crate) consumer: Option<String>,
    pub(crate) count: u64,
    /// When the first of them entered that state.
    pub(crate) since: SystemTime,
}

/// The statistics queries on one connection.
pub(crate) struct StatisticsRows<'c, Db: Dialect> {
    conn: &'c mut Db::Connection,
    statements: &'c Db::Statements,
    tables: &'c TableNames,
}

impl<'c, Db: Storage> StatisticsRows<'c, Db> {
    pub(crate) fn new(conn: &'c mut Db::Connection, statements: &'c Db::Statements) -> Self {
        let tables = Db::table_names(statements);
        Self {
            conn,
            statements,
            tables,
        }
    }

    pub(crate) async fn unfinished(&mut self) -> sqlx::Result<Unfinished> {
        let TableNames {
            messages,
            attempts,
            dead_letters,
            ..
        } = self.tables;
        let [open, pending, waiting, blocking] = [
            format!("{dead_letters} WHERE {IS_OPEN_LETTER}"),
            format!("{messages} WHERE status = {Pending}"),
            self.in_key_index(Waiting),
            self.in_key_index(Stopped),
        ]
        .map(|rows| count_up_to(MAX_COUNT, &rows));
        let select = format!(
            "SELECT {open} AS dead_letters, {pending} AS pending, {waiting} AS waiting, {blocking} AS blocked_keys, \
             (SELECT {age} FROM ( \
                 SELECT COALESCE(not_before, received_at, \
                     (SELECT first_failed_at FROM {attempts} AS failed \
                      WHERE failed.message_id = waiting.message_id AND failed.consumer_name = waiting.consumer_name), \
                     stored_at) AS since \
                 FROM {messages} AS waiting WHERE status = {Pending} LIMIT {SAMPLE}) AS sample) AS oldest_age",
            age = age::<Db>("min(since)"),
        );
        let row = one_row::<Db>(self.conn, select).await?;
        Ok(Unfinished {
            dead_letters: row.integer("dead_letters")?,
            waiting: MAX_COUNT.min(row.integer::<u64>("pending")? + row.integer::<u64>("waiting")?),
            blocked_keys: row.integer("blocked_keys")?,
            oldest_waiting: Duration::from_micros(row.integer("oldest_age")?),
            outbox: OutboxRows::<Db>::new(self.conn, self.statements)
                .size()
                .await?,
        })
    }

    /// Counts each recorded consumer's messages that only wait for their turn, up to [`OutboxSize::MAX_COUNT`].
    ///
    /// This needs a transaction, and changes the planner's settings for the rest of it.
    pub(crate) async fn due(&mut self) -> sqlx::Result<IndexMap<String, u64>> {
        // With a large backlog, PostgreSQL would spend as long compiling the count as running it.
        if !Db::BY_INDEX.is_empty() {
            run::<Db>(self.conn, Db::BY_INDEX.join("; ")).await?;
        }
        let names = Query::<Db>::new(format!(
            "SELECT consumer_name FROM {}",
            self.tables.consumers
        ));
        let mut due = IndexMap::new();
        for row in names.uncached().all(self.conn).await? {
            let consumer = row.text(0)?;
            let select = self.select_due(&consumer);
            let count = one_row::<Db>(self.conn, select).await?.integer(0)?;
            due.insert(consumer, MAX_COUNT.min(count));
        }
        Ok(due)
    }

    /// Counts the pending rows that are due, and the due rows of ordering keys that are moving.
    ///
    /// The search starts from the heads, so it need not read the rows of a blocked or delayed key. A head that has just
    /// ended counts too, because a key with a fast handler spends much of its time in that state. Each ORDER BY selects
    /// an index: with only a LIMIT, the planner may prefer to scan the table.
    fn select_due(&self, consumer: &str) -> String {
        let table = &self.tables.messages;
        let is_ours = format!("consumer_name = {}", Db::text_literal(consumer));
        let is_due = Db::is_reached("next_attempt_at", Db::CURRENT_TIME);
        let [new, retries] = [0, 1].map(|is_retry| {
            format!(
                "SELECT * FROM (SELECT ordering_key FROM {table} WHERE status = {Pending} AND {is_ours} \
                 AND is_retry = {is_retry} AND {is_due} ORDER BY next_attempt_at LIMIT {MAX_COUNT}) AS sample"
            )
        });
        let of_key =
            format!("{table} WHERE {is_ours} AND ordering_key = moving_key AND {IS_NOT_OVER}");
        // With a plain join, or with `=` on the status, PostgreSQL may choose a plan that reads other keys' rows.
        let followers = match Db::HAS_LATERAL {
            true => format!(
                "LATERAL (SELECT next_attempt_at FROM {of_key} AND status >= {Waiting} \
                 ORDER BY status, id LIMIT {MAX_COUNT}) AS follower"
            ),
            false => format!("{of_key} AND status = {Waiting}"),
        };
        format!(
            "WITH due AS ({new} UNION ALL {retries}), \
             claimed AS (SELECT consumer_name, ordering_key FROM {table} WHERE {IS_CLAIMED} \
                 ORDER BY claimed_at LIMIT {MAX_COUNT}), \
             moving AS (SELECT ordering_key AS moving_key FROM due \
                 UNION SELECT ordering_key FROM claimed WHERE {is_ours}), \
             queued AS (SELECT next_attempt_at FROM moving CROSS JOIN {followers} LIMIT {MAX_COUNT}) \
             SELECT count(*) + CASE WHEN count(*) < {MAX_COUNT} \
                 THEN (SELECT count(*) FROM queued WHERE {is_due}) ELSE 0 END FROM due"
        )
    }

    /// Counts each consumer's open dead letters.
    pub(crate) async fn dead_letters(&mut self) -> sqlx::Result<Vec<Tally>> {
        let rows = format!("{} WHERE {IS_OPEN_LETTER}", self.tables.dead_letters);
        self.tally("last_failed_at", &rows).await
    }

    /// Counts each consumer's blocked ordering keys.
    pub(crate) async fn blocked_keys(&mut self) -> sqlx::Result<Vec<Tally>> {
        // `next_attempt_at` is set together with the status.
        let rows = self.in_key_index(Stopped);
        self.tally("next_attempt_at", &rows).await
    }

    async fn tally(&mut self, time: &str, rows: &str) -> sqlx::Result<Vec<Tally>> {
        let select = Query::<Db>::new(format!(
            "SELECT consumer_name, count(*) AS found, {} AS earliest \
             FROM (SELECT consumer_name, {time} AS since FROM {rows} LIMIT {MAX_COUNT}) AS sample \
             GROUP BY consumer_name ORDER BY earliest",
            Db::epoch_microseconds("min(since)")
        ));
        let rows = select.uncached().all(self.conn).await?;
        let tallies = rows.iter().map(|row| {
            Ok(Tally {
                consumer: row.optional_text("consumer_name")?,
                count: row.integer("found")?,
                since: row.time("earliest")?,
            })
        });
        tallies.collect()
    }

    /// Repeats the condition of the partial index on ordering keys, so that the index is used.
    fn in_key_index(&self, status: MessageStatus) -> String {
        format!(
            "{} WHERE ordering_key IS NOT NULL AND {IS_NOT_OVER} AND status = {status}",
            self.tables.messages
        )
    }

    /// Measures the tables that grow.
    pub(crate) async fn sizes(&mut self, expiries: &[Expiry]) -> sqlx::Result<Vec<TableSize>> {
        let (tables, mut sizes) = (self.tables, Vec::new());
        // Counting distributed claims would wait for as long as one of their nodes is frozen.
        if tables.tenant.is_some()
            && let Some(outage) = Db::node_outage(self.conn).await?
        {
            return Err(io::Error::other(outage).into());
        }
        for (kind, expiring) in [
            (TableKind::Processed, Some(PurgeTarget::Claims)),
            (TableKind::Messages, Some(PurgeTarget::Stored)),
            (TableKind::Outbox, Some(PurgeTarget::Sent)),
            (TableKind::Steps, Some(PurgeTarget::Steps)),
            (TableKind::Attempts, Some(PurgeTarget::Attempts)),
            (TableKind::DeadLetters, None),
        ] {
            let (table, name) = (
                &Db::quoted_table(&tables.plain, kind),
                tables.plain.name(kind),
            );
            let count = format!("SELECT {}", count_up_to(MAX_COUNT, table));
            let found = one_row::<Db>(self.conn, count).await?;
            let size = Query::<Db>::new(Db::size_of(self.statements, table))
                .text(tables.plain.schema_name())
                .text(name);
            let size = size.uncached().one(self.conn).await?;
            let mut measured = TableSize {
                name: name.to_owned(),
                rows: match found.integer(0)? {
                    MAX_COUNT => MAX_COUNT.max(size.integer("row_count")?),
                    counted => counted,
                },
                bytes: size.integer("bytes")?,
                retention: None,
                purge_lag: None,
                oldest: None,
            };
            for expiry in expiries {
                if Some(expiry.rows) == expiring {
                    let oldest = self.oldest(expiry).await?;
                    let lag = oldest
                        .unwrap_or_default()
                        .saturating_sub(expiry.retention + expiry.margin);
                    measured.retention = measured.retention.max(Some(expiry.retention));
                    measured.purge_lag = measured.purge_lag.max(Some(lag));
                    measured.oldest = measured.oldest.max(oldest);
                }
            }
            sizes.push(measured);
        }
        if expiries.iter().any(|expiry| expiry.has_partitions) {
            sizes.insert(1, self.partitioned_size(expiries).await?);
        }
        Ok(sizes)
    }

    /// Adds up the partitions. Their purge lag shows if nobody drops them.
    async fn partitioned_size(&mut self, expiries: &[Expiry]) -> sqlx::Result<TableSize> {
        let partitions = Db::partitions(self.conn, self.statements).await?;
        let since = |time: SystemTime| time.elapsed().unwrap_or_default();
        let partitioned = expiries.iter().filter(|expiry| expiry.has_partitions);
        Ok(TableSize {
            name: self.tables.plain.name(TableKind::Partitioned).to_owned(),
            rows: partitions.iter().map(|it| it.rows).sum(),
            bytes: partitions.iter().map(|it| it.bytes).sum(),
            retention: partitioned.map(|expiry| expiry.retention).max(),
            purge_lag: partitions
                .iter()
                .filter_map(|it| it.expires_at)
                .min()
                .map(since),
            oldest: partitions
                .iter()
                .filter(|it| it.rows > 0)
                .map(|it| since(it.start))
                .max(),
        })
    }

    /// Returns the age of an owner's oldest row that is not needed. Finds nothing if the oldest 1,000 all are.
    async fn oldest(&mut self, expiry: &Expiry) -> sqlx::Result<Option<Duration>> {
        let (table, time) = expiry.rows.table_and_time(self.tables);
        let select = Query::<Db>::new(format!(
            "SELECT {age} FROM (SELECT {key}, {time} AS since FROM {table} WHERE {is_owned} AND {time} <= {now} \
             ORDER BY {time} LIMIT 1000) AS old WHERE NOT {is_needed}",
            age = age::<Db>("min(since)"),
            key = expiry.rows.key().join(", "),
            is_owned = expiry.rows.belongs_to("$1"),
            now = Db::CURRENT_TIME,
            is_needed = is_needed(expiry.rows, self.tables),
        ));
        let row = select
            .id(expiry.owner.consumer())
            .uncached()
            .one(self.conn)
            .await?;
        let age = row.optional_integer(0)?;
        Ok(age.map(|age| Duration::from_micros(age.max(0).unsigned_abs())))
    }

    /// Counts an owner's rows that are older than `cutoff`, up to `limit`.
    pub(crate) async fn expired(
        &mut self,
        expiry: &Expiry,
        cutoff: SystemTime,
        limit: u64,
    ) -> sqlx::Result<u64> {
        let (table, time) = expiry.rows.table_and_time(self.tables);
        let ahead = format!(
            "({} - ({}))",
            microseconds(cutoff).saturating_sub(expiry.margin.as_micros()),
            Db::epoch_microseconds(Db::CURRENT_TIME)
        );
        let rows = format!(
            "{table} WHERE {} AND {time} < {}",
            expiry.rows.belongs_to("$1"),
            Db::now_plus(&ahead)
        );
        let select = Query::<Db>::new(format!("SELECT {}", count_up_to(limit, &rows)));
        let select = select.id(expiry.owner.consumer()).uncached();
        select.one(self.conn).await?.integer(0)
    }

    /// Returns `true` if no table has a message that was sent at `time`, although its consumer has an older claim.
    ///
    /// That claim shows that the consumer already existed, and that the purge has not reached `time`.
    pub(crate) async fn is_missed(
        &mut self,
        key: ClaimKey<'_>,
        time: SystemTime,
    ) -> sqlx::Result<bool> {
        let TableNames {
            messages,
            dead_letters,
            processed,
            ..
        } = self.tables;
        for table in [messages, dead_letters] {
            let select = key.query::<Db>(format!("SELECT 1 FROM {table} WHERE {BY_KEY} LIMIT 1"));
            if select.uncached().optional(self.conn).await?.is_some() {
                return Ok(false);
            }
        }
        let older = Query::<Db>::new(format!(
            "SELECT 1 FROM {processed} WHERE consumer_name = $1 AND received_at < {} ORDER BY received_at LIMIT 1",
            time_literal::<Db>(time),
        ));
        let older = older.id(key.consumer).uncached();
        Ok(!self.is_processed(key).await? && older.optional(self.conn).await?.is_some())
    }

    /// Returns `true` if the message has a claim.
    pub(crate) async fn is_processed(&mut self, key: ClaimKey<'_>) -> sqlx::Result<bool> {
        let row = claim::select::<Db>(self.conn, self.tables, key, "1").await?;
        Ok(row.is_some())
    }
}
