//! The purge: deletes the rows that are older than their retention.
//!
//! Each transaction that deletes claims raises the consumer's *watermark*, and so does the one before a partition is
//! detached. It never decreases. If a handler has `created_at`, a message that was created before the watermark and
//! still wins its claim is *late*, and becomes a dead letter.
//!
//! - The watermark is read after the claim. A claim that won because of a purge therefore sees that purge's watermark.
//! - An identified row is never late. It was checked when it was written, and the purge has kept its claim since then.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use inbox_core::__internal::MAX_CREATED_AHEAD;
use indexmap::IndexMap;
use serde::{Deserialize, Serialize};

use crate::db::driver::dialect::{Dialect, as_micros, by_index, list, time_literal};
use crate::db::driver::query::{Query, all_rows, one_row, run};
use crate::db::driver::table_names::TableNames;
use crate::db::tables::consumers::{ConsumerRow, ConsumerRows, RecordedRetention};
use crate::db::tables::erase::{Erasable, ErasableRow, IS_NOT_ERASED};
use crate::db::tables::reports::{Report, ReportRows};
use crate::db::tables::stored::IS_REPLAY_OF_LETTER;
use crate::db::tables::ticks::{and_is_none_of, last_ticks};
use crate::db::values::letter_status::IS_CLOSED_LETTER;
use crate::db::values::status::MessageStatus::Done;
use crate::db::values::status::OutboxStatus;

/// How long a batch waits for a lock. This is short, because the purge has the lowest priority.
pub(in crate::db) const LOCK_TIMEOUT: Duration = Duration::from_secs(1);

/// The timeout for a batch's statements. Without one, a statement would keep its locks after its client is gone.
pub(in crate::db) const STATEMENT_TIMEOUT: Duration = Duration::from_secs(30);

/// How long nothing is purged after a retention was reset. Every running process records its own several times in
/// that period, so a shorter one cannot take effect just because it was written first.
const RESET_PERIOD: Duration = Duration::from_mins(5);

/// The number of owners whose oldest rows one statement finds.
const OWNERS_PER_QUERY: usize = 100;

/// The recorded retention of one owner's rows in one table.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Expiry {
    pub(crate) rows: PurgeTarget,
    /// `None` for the outbox, and for the dead letters that have no consumer.
    pub(crate) consumer: Option<String>,
    pub(crate) retention: Duration,
    /// How much longer than the retention the rows are kept.
    pub(crate) margin: Duration,
    /// When this was read, by the database's clock.
    pub(in crate::db) read_at: SystemTime,
    /// The start of the owner's [hold](crate::db::Holds), if it has one that applies to these rows.
    pub(in crate::db) held_since: Option<SystemTime>,
    /// Whether the owner has partitions of such rows, which expire too.
    pub(crate) has_partitions: bool,
    /// A condition that leaves out the last tick of each schedule. It is empty, or begins with `AND`.
    pub(in crate::db) without_last_ticks: String,
}

impl Expiry {
    /// Returns the age at which a row expires.
    pub(crate) fn max_age(&self) -> Duration {
        let hold = self
            .read_at
            .duration_since(self.as_of())
            .unwrap_or_default();
        self.retention
            .saturating_add(self.margin)
            .saturating_add(hold)
    }

    /// Limits `cutoff`, which is the current time minus the retention, to the rows that have expired despite any hold.
    ///
    /// It never passes the time of reading, because a hold can begin during a long purge.
    pub(crate) fn limit(&self, cutoff: SystemTime) -> SystemTime {
        cutoff.min(
            self.as_of()
                .checked_sub(self.retention)
                .unwrap_or(UNIX_EPOCH),
        )
    }

    fn as_of(&self) -> SystemTime {
        self.held_since
            .map_or(self.read_at, |it| it.min(self.read_at))
    }

    /// Returns `false` if expired rows only lose their content.
    pub(crate) fn deletes(&self) -> bool {
        self.rows != PurgeTarget::Replayed
    }

    /// Returns the key of the [`Bookmark`].
    pub(crate) fn name(&self) -> String {
        let consumer = self.consumer.as_deref().unwrap_or_default();
        // Other versions read these keys, so renaming a variant must not change them.
        let rows = match self.rows {
            PurgeTarget::Claims => "claims",
            PurgeTarget::Discarded => "discarded",
            PurgeTarget::Attempts => "attempts",
            PurgeTarget::Stored => "stored",
            PurgeTarget::Replayed => "replayed",
            PurgeTarget::Sent => "sent",
            PurgeTarget::Steps => "steps",
        };
        format!("{rows} {consumer}")
    }

    /// Returns the condition that a row is among those that expire. `consumer` is an SQL expression for the name.
    pub(in crate::db) fn selects(&self, consumer: &str) -> String {
        let is_owned = match (self.rows, &self.consumer) {
            (PurgeTarget::Sent, _) => return "TRUE".to_owned(),
            (_, None) => "consumer_name IS NULL".to_owned(),
            (_, Some(_)) => format!("consumer_name = {consumer}"),
        };
        match self.rows {
            PurgeTarget::Replayed => format!("{is_owned} AND {IS_NOT_ERASED}"),
            _ => is_owned + &self.without_last_ticks,
        }
    }
}

/// Returns the retentions that a purge may apply, sorted by table. Rows without one never expire.
pub(crate) async fn read_expiries<Db: Dialect>(
    conn: &mut Db::Connection,
    statements: &Db::Statements,
) -> sqlx::Result<Vec<Expiry>> {
    use PurgeTarget::{Attempts, Claims, Discarded, Replayed, Sent, Steps, Stored};
    let TableNames {
        consumers,
        relay,
        processed,
        ..
    } = Db::table_names(statements);
    let is_in_force = format!(
        "retention_reset_at IS NULL OR retention_reset_at < {}",
        Db::now_plus(&format!("(-{})", RESET_PERIOD.as_micros())),
    );
    let select = format!(
        "SELECT {now} AS now_micros, consumer_name, id_rules, {}, {}, processed_retention_secs, \
             stored_retention_secs, NULL AS sent_retention_secs FROM {consumers} WHERE {is_in_force} \
         UNION ALL SELECT {now}, NULL, NULL, NULL, NULL, NULL, NULL, sent_retention_secs \
             FROM {relay} WHERE {is_in_force}",
        as_micros::<Db>("partitioned_from"),
        as_micros::<Db>("paused_at"),
        now = Db::epoch_microseconds(Db::CURRENT_TIME),
    );
    let owners = all_rows::<Db>(conn, select).await?;
    // These come second, because a resume moves the start of a hold from the record to them.
    let (holds, _) = ReportRows::<Db>::new(conn, statements).holds().await?;
    let mut all = Vec::new();
    for row in owners {
        let read_at = row.time("now_micros")?;
        let record = ConsumerRow {
            name: row.optional_text("consumer_name")?.unwrap_or_default(),
            paused_at: row.optional_time("paused_at_micros")?,
            retention: RecordedRetention {
                processed: row.optional_seconds("processed_retention_secs")?,
                stored: None,
            },
            ..ConsumerRow::default()
        };
        let held_since = holds.since(&record, read_at);
        for rows in [Claims, Discarded, Attempts, Stored, Replayed, Sent, Steps] {
            if let Some(retention) = row.optional_seconds(rows.retention_column())? {
                let consumer = row.optional_text("consumer_name")?;
                let ticks = match (rows, &consumer) {
                    (Claims, Some(name)) => {
                        last_ticks::<Db>(conn, processed, name, &row.text("id_rules")?).await?
                    }
                    _ => Vec::new(),
                };
                all.push(Expiry {
                    rows,
                    consumer,
                    retention,
                    margin: match rows {
                        Claims | Discarded => claim_margin(&row.text("id_rules")?),
                        _ => Duration::ZERO,
                    },
                    read_at,
                    // A message that waits at the broker may also have been discarded, or have begun its steps.
                    held_since: held_since.filter(|_| matches!(rows, Claims | Discarded | Steps)),
                    has_partitions: rows == Claims
                        && row.optional_time("partitioned_from_micros")?.is_some(),
                    without_last_ticks: and_is_none_of::<Db>(&ticks),
                });
            }
        }
    }
    // Dead letters without a consumer expire with the longest retention.
    for rows in [Discarded, Replayed] {
        let of_consumers = all.iter().filter(|it| it.rows == rows);
        let longest = of_consumers.max_by_key(|it| (it.retention, it.margin));
        all.extend(longest.cloned().map(|it| Expiry {
            consumer: None,
            held_since: None,
            ..it
        }));
    }
    all.sort();
    Ok(all)
}

/// Returns the time of each owner's oldest row, if that has reached the `min_age`. It may still be needed.
///
/// This takes few statements, so that an owner without expired rows costs almost nothing.
pub(crate) async fn oldest_rows<Db: Dialect>(
    conn: &mut Db::Connection,
    statements: &Db::Statements,
    expiries: &[Expiry],
    min_age: fn(&Expiry) -> Duration,
) -> sqlx::Result<Vec<Option<SystemTime>>> {
    let oldest = |expiry: &Expiry| {
        let (table, time) = expiry.rows.table_and_time(Db::table_names(statements));
        let consumer = Db::text_literal(expiry.consumer.as_deref().unwrap_or_default());
        format!(
            "(SELECT COALESCE(CASE WHEN {time} > '1970-01-02' THEN {} END, 0) FROM {table} \
             WHERE {} AND {time} <= {} ORDER BY {time} LIMIT 1)",
            Db::epoch_microseconds(time),
            expiry.selects(&consumer),
            Db::now_plus(&format!("(-{})", min_age(expiry).as_micros())),
        )
    };
    let mut times = Vec::new();
    // Citus restricts queries that mix distributed and plain tables.
    for of_table in expiries.chunk_by(|one, other| one.rows == other.rows) {
        for owners in of_table.chunks(OWNERS_PER_QUERY) {
            let select = format!("SELECT {}", list(owners, oldest));
            let row = one_row::<Db>(conn, by_index::<Db>(&select)).await?;
            for column in 0..owners.len() {
                times.push(row.optional_time(column)?);
            }
        }
    }
    Ok(times)
}

/// Returns how much longer a consumer's claims are kept if it has run both with and without `created_at`.
///
/// A claim that was made without it can be older than its message, if the producer's clock was ahead. It must still
/// stay until the watermark has passed that message.
fn claim_margin(id_rules: &str) -> Duration {
    let items: Vec<serde_json::Value> = serde_json::from_str(id_rules).unwrap_or_default();
    let has_rule = |has_created_at| {
        let mut rules = items.iter().filter(|item| item.get("id").is_some());
        rules.any(|rule| rule.get("created_at").is_some() == has_created_at)
    };
    if has_rule(true) && has_rule(false) {
        MAX_CREATED_AHEAD
    } else {
        Duration::ZERO
    }
}

/// The parameters of one purge batch.
#[derive(Debug, Clone, Copy)]
pub(crate) struct PurgeBatch<'a> {
    pub(crate) expiry: &'a Expiry,
    /// Rows older than this have expired. The batch itself reads no clock.
    pub(crate) cutoff: SystemTime,
    /// The cutoff without the [margin](Expiry::margin).
    pub(crate) watermark: SystemTime,
    /// The maximum number of rows to examine.
    pub(crate) limit: u32,
    /// If set, older rows are left out.
    pub(crate) since: Option<SystemTime>,
    /// Where the previous batch ended, or `None` to start with the oldest row.
    pub(crate) from: Option<&'a PurgePosition>,
}

/// A kind of row that expires.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum PurgeTarget {
    /// Unpartitioned claims, which expire by `received_at`.
    Claims,
    /// The records of discarded dead letters, which hold back copies for as long as a claim would.
    Discarded,
    /// Attempt counts, which expire by their last failure.
    Attempts,
    /// Stored messages, which expire by the time they were marked as done.
    Stored,
    /// Replayed dead letters, which lose their content but stay.
    Replayed,
    /// Outbox messages, which expire by the time they were sent.
    Sent,
    /// Step results, which expire by the time they were stored.
    Steps,
}

impl PurgeTarget {
    /// Returns the column of the owner's record that holds the retention.
    const fn retention_column(self) -> &'static str {
        match self {
            Self::Claims | Self::Discarded | Self::Attempts | Self::Steps => {
                "processed_retention_secs"
            }
            Self::Stored | Self::Replayed => "stored_retention_secs",
            Self::Sent => "sent_retention_secs",
        }
    }

    /// Returns the table and the column that expiry is based on.
    pub(in crate::db) fn table_and_time(self, tables: &TableNames) -> (&str, &'static str) {
        match self {
            Self::Claims => (&tables.processed, "received_at"),
            Self::Discarded => (&tables.dead_letters, "discarded_at"),
            Self::Replayed => (&tables.dead_letters, "replayed_at"),
            Self::Attempts => (&tables.attempts, "last_failed_at"),
            Self::Stored => (&tables.messages, "done_at"),
            Self::Sent => (&tables.outbox, "sent_at"),
            Self::Steps => (&tables.steps, "written_at"),
        }
    }

    /// Returns the columns that identify a row.
    pub(in crate::db) const fn key(self) -> &'static [&'static str] {
        match self {
            Self::Sent | Self::Discarded | Self::Replayed => &["id"],
            Self::Steps => &["message_id", "consumer_name", "step"],
            _ => &["message_id", "consumer_name"],
        }
    }

    /// Lists the [key](Self::key), and the other columns that [`is_needed`] reads.
    pub(in crate::db) fn columns(self) -> String {
        match self {
            Self::Discarded => "id, message_id, consumer_name, status".to_owned(),
            Self::Sent => "id, status".to_owned(),
            _ => self.key().join(", "),
        }
    }
}

/// The position up to which a purge has examined rows.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct PurgePosition {
    /// The time of the last examined row, in the database's text format.
    pub(crate) at: String,
    /// The number of rows with exactly that time that were kept. The next batch skips them with OFFSET.
    pub(crate) kept: i64,
}

impl PurgePosition {
    /// Returns the position after a batch that reached `at` and kept `kept` rows with that time.
    pub(crate) fn after(from: Option<&Self>, at: String, kept: i64) -> Self {
        let before = from
            .filter(|from| from.at == at)
            .map_or(0, |from| from.kept);
        Self {
            at,
            kept: before.saturating_add(kept),
        }
    }
}

/// Lets a purge pass the many rows that earlier runs have kept. It only saves work, and never makes a row expire.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Bookmark {
    /// The rows before this time were needed when they were last examined.
    pub(crate) until: SystemTime,
    /// Where the next run examines some of them again, or `None` to start with the oldest.
    pub(crate) revisit: Option<PurgePosition>,
}

/// The bookmarks that a run leaves to the next one, in whichever process, by the [names](Expiry::name) of their rows.
pub(crate) type Bookmarks = IndexMap<String, Bookmark>;

impl Report for Bookmarks {
    const KIND: &'static str = "purge";
}

/// The result of a purge batch.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Purged {
    /// Another session is purging, so this batch did nothing.
    Elsewhere,
    /// The batch ran.
    Rows {
        /// The number of expired rows examined. If it is below the limit, there are no more.
        examined: u64,
        /// The number of rows deleted. The others are still needed.
        removed: u64,
        /// Where the next batch begins.
        next: Option<PurgePosition>,
    },
}

/// Raises the watermark after a batch has deleted rows, in that batch's transaction.
pub(in crate::db) async fn finish_batch<Db: Dialect>(
    conn: &mut Db::Connection,
    tables: &TableNames,
    batch: &PurgeBatch<'_>,
    examined: u64,
    removed: u64,
    next: Option<PurgePosition>,
) -> sqlx::Result<Purged> {
    match (batch.expiry.rows, &batch.expiry.consumer) {
        // Consumers without a creation time get a watermark too, so that they can add `created_at` later.
        (PurgeTarget::Claims | PurgeTarget::Discarded, Some(consumer)) if removed > 0 => {
            ConsumerRows::<Db>::in_tables(conn, tables)
                .raise_watermark(consumer, batch.watermark)
                .await?;
        }
        // This tells a resend how far back the outbox is complete.
        (PurgeTarget::Sent, _) if removed > 0 => {
            let (relay, time) = (&tables.relay, time_literal::<Db>(batch.watermark));
            let update = format!(
                "UPDATE {relay} SET watermark = {time} WHERE id = 1 AND (watermark IS NULL OR watermark < {time})"
            );
            run::<Db>(conn, update).await?;
        }
        _ => {}
    }
    Ok(Purged::Rows {
        examined,
        removed,
        next,
    })
}

/// Runs a batch that does not [delete](Expiry::deletes). It needs no position, because erased rows leave the index.
pub(in crate::db) async fn erase_expired<Db: Dialect>(
    conn: &mut Db::Connection,
    tables: &TableNames,
    batch: &PurgeBatch<'_>,
) -> sqlx::Result<Purged> {
    let (table, time) = batch.expiry.rows.table_and_time(tables);
    let select = Query::<Db>::new(format!(
        "SELECT id, message_id, NULL AS consumer FROM {table} WHERE {} AND {time} < {} AND {IS_CLOSED_LETTER} \
         ORDER BY {time} LIMIT $3",
        is_in_scope::<Db>(batch, tables),
        time_literal::<Db>(batch.cutoff),
    ));
    let rows = with_scope(select, batch).integer(batch.limit);
    let rows = rows.uncached().all(conn).await?;
    let rows: sqlx::Result<Vec<_>> = rows.iter().map(ErasableRow::read).collect();
    let erased = match &*rows? {
        [] => 0,
        rows => {
            Erasable::DeadLetters
                .erase::<Db>(conn, tables, rows)
                .await?
        }
    };
    finish_batch::<Db>(conn, tables, batch, erased, erased, None).await
}

/// Binds the parameters of [`is_in_scope`], which are the first two.
pub(in crate::db) fn with_scope<'a, Db: Dialect>(
    query: Query<'a, Db>,
    batch: &PurgeBatch<'a>,
) -> Query<'a, Db> {
    let expiry = batch.expiry;
    let query = query.id(expiry.consumer.as_deref());
    query.integer(expiry.retention.as_secs())
}

/// Returns the condition that a row belongs to the owner `$1`, whose recorded retention is still at most `$2` seconds.
///
/// A purge can run for hours, and must stop when a deploy raises the retention.
pub(in crate::db) fn is_in_scope<Db: Dialect>(
    batch: &PurgeBatch<'_>,
    tables: &TableNames,
) -> String {
    let (expiry, rows) = (batch.expiry, batch.expiry.rows);
    // Without a consumer, every consumer's record and messages count.
    let is_own = expiry
        .consumer
        .as_ref()
        .map_or("TRUE", |_| "consumer_name = $1");
    let records = match rows {
        PurgeTarget::Sent => &tables.relay,
        _ => &tables.consumers,
    };
    let mut conditions = vec![
        expiry.selects("$1"),
        format!(
            "(SELECT max({}) FROM {records} AS recorded WHERE {is_own}) <= $2",
            rows.retention_column()
        ),
    ];
    // An unidentified message may be a copy of any other, so the purge must forget none.
    if matches!(rows, PurgeTarget::Claims | PurgeTarget::Discarded) {
        conditions.push(format!(
            "0 = (SELECT count(*) FROM {} AS queued WHERE message_id IS NULL AND {is_own})",
            tables.messages
        ));
    }
    // The watermark takes over from the entry, so it must pass a creation time that was ahead of the clock.
    if rows == PurgeTarget::Discarded {
        let watermark = time_literal::<Db>(batch.watermark);
        conditions.push(format!("(created_at IS NULL OR created_at < {watermark})"));
    }
    if let Some(since) = batch.since {
        let (_, time) = rows.table_and_time(tables);
        conditions.push(format!("{time} >= {}", time_literal::<Db>(since)));
    }
    conditions.join(" AND ")
}

/// Returns the condition that an open dead letter or an unfinished message still needs the row `old`. An entry without
/// a consumer counts for every consumer, and an unfinished stored message protects its own row. A status from a later
/// version counts as unfinished, however old the row is.
pub(in crate::db) fn is_needed(rows: PurgeTarget, tables: &TableNames) -> String {
    let is_not_closed = &*format!("NOT (letter.{IS_CLOSED_LETTER})");
    // A dead letter is closed while its replay waits to be identified. That row has no id yet, so only the entry shows
    // which claim must stay to make it a duplicate or a collision.
    // With EXISTS, PostgreSQL could read the whole table to hash it.
    let is_open_or_queued = format!(
        "{is_not_closed} OR 0 < ( \
             SELECT count(*) FROM {messages} AS queued \
             WHERE {IS_REPLAY_OF_LETTER})",
        messages = tables.messages,
    );
    let is_not_done = &*format!("AND waiting.status <> {Done}");
    let (is_open, is_unfinished) = match rows {
        PurgeTarget::Sent => return format!("(old.status <> {})", OutboxStatus::Sent),
        PurgeTarget::Replayed => return "FALSE".to_owned(),
        // An operator can also run a done message or a replayed dead letter again, which must not repeat an external
        // call. The row of that dead letter stays forever, so it counts only until it has lost its payload.
        PurgeTarget::Steps => (
            &*format!(
                "{is_open_or_queued} OR letter.status = 'replayed' AND letter.{IS_NOT_ERASED}"
            ),
            "",
        ),
        PurgeTarget::Claims | PurgeTarget::Discarded => (is_open_or_queued.as_str(), is_not_done),
        _ => (is_not_closed, is_not_done),
    };
    // An entry without a message id does not find itself among the dead letters below.
    let is_unknown = match rows {
        PurgeTarget::Discarded => &format!("NOT (old.{IS_CLOSED_LETTER}) OR "),
        _ => "",
    };
    // No row has an empty consumer. With `=` in place of that list, PostgreSQL 18 reads all messages to hash them.
    format!(
        "({is_unknown}EXISTS (SELECT 1 FROM {dead_letters} AS letter \
             WHERE letter.message_id = old.message_id AND ({is_open}) \
             AND COALESCE(letter.consumer_name, old.consumer_name) = old.consumer_name) \
         OR EXISTS (SELECT 1 FROM {messages} AS waiting \
             WHERE waiting.message_id = old.message_id {is_unfinished} \
             AND waiting.consumer_name IN (old.consumer_name, '')))",
        dead_letters = tables.dead_letters,
        messages = tables.messages,
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn kept_rows_with_the_same_timestamp_are_summed() {
        let first = PurgePosition::after(None, "1".to_owned(), 3);
        let second = PurgePosition::after(Some(&first), "1".to_owned(), 2);
        assert_eq!(second.kept, 5);
        assert_eq!(
            PurgePosition::after(Some(&second), "2".to_owned(), 1).kept,
            1
        );
    }
}
