//! The purge: deletes the rows that are older than their retention.
//!
//! Each transaction that deletes claims raises the consumer's *watermark*, and so does the one before a partition is
//! detached. It never decreases. If a handler has `created_at`, a message that was created before the watermark and
//! still wins its claim is *late*, and becomes a dead letter.
//!
//! - The watermark is read after the claim. A claim that won because of a purge therefore sees that purge's watermark.
//! - An identified row is never late. It was checked when it was written, and the purge has kept its claim since then.

use std::time::{Duration, SystemTime};

use inbox_core::__internal::MAX_CREATED_AHEAD;

use crate::db::driver::dialect::{Dialect, as_micros, has_id, time_literal};
use crate::db::driver::query::{Query, all_rows, run};
use crate::db::driver::table_names::TableNames;
use crate::db::tables::consumers::ConsumerRows;
use crate::db::tables::erase::{Erasable, ErasableRow, HAS_PAYLOAD};
use crate::db::tables::stored::IS_REPLAY_OF_LETTER;
use crate::db::values::owner::Owner;
use crate::db::values::status::MessageStatus::Done;

/// How long a batch waits for a lock. This is short, because the purge has the lowest priority.
pub(in crate::db) const LOCK_TIMEOUT: Duration = Duration::from_secs(1);

/// The timeout for a batch's statements. Without one, a statement would keep its locks after its client is gone.
pub(in crate::db) const STATEMENT_TIMEOUT: Duration = Duration::from_secs(30);

/// How long nothing is purged after a retention was reset. Every running process records its own several times in
/// that period, so a shorter one cannot take effect just because it was written first.
const RESET_PERIOD: Duration = Duration::from_mins(5);

/// The recorded retention of one owner's rows in one table.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Expiry {
    pub(crate) rows: PurgeTarget,
    pub(crate) owner: Owner,
    pub(crate) retention: Duration,
    /// How much longer than the retention the rows are kept.
    pub(crate) margin: Duration,
    /// Whether the owner has partitions of such rows, which expire too.
    pub(crate) has_partitions: bool,
}

/// Returns the retentions that a purge may apply, sorted by table. Rows without one never expire.
pub(crate) async fn read_expiries<Db: Dialect>(
    conn: &mut Db::Connection,
    statements: &Db::Statements,
) -> sqlx::Result<Vec<Expiry>> {
    use PurgeTarget::{Attempts, Claims, Sent, Steps, Stored};
    let TableNames {
        consumers, relay, ..
    } = Db::table_names(statements);
    let is_in_force = format!(
        "retention_reset_at IS NULL OR retention_reset_at < {}",
        Db::now_plus(&format!("(-{})", RESET_PERIOD.as_micros())),
    );
    let select = format!(
        "SELECT consumer_name, id_rules, {}, processed_retention_secs, stored_retention_secs, \
             NULL AS sent_retention_secs FROM {consumers} WHERE {is_in_force} \
         UNION ALL SELECT NULL, NULL, NULL, NULL, NULL, sent_retention_secs FROM {relay} WHERE {is_in_force}",
        as_micros::<Db>("partitioned_from"),
    );
    let mut all = Vec::new();
    for row in all_rows::<Db>(conn, select).await? {
        let owner = row
            .optional_text("consumer_name")?
            .map_or(Owner::Outbox, Owner::Consumer);
        for rows in [Claims, Attempts, Stored, Sent, Steps] {
            if let Some(retention) = row.optional_seconds(rows.retention_column())? {
                all.push(Expiry {
                    rows,
                    owner: owner.clone(),
                    retention,
                    margin: match rows {
                        Claims => claim_margin(&row.text("id_rules")?),
                        _ => Duration::ZERO,
                    },
                    has_partitions: rows == Claims && row.flag("partitioned_from_micros")?,
                });
            }
        }
    }
    all.sort();
    Ok(all)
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
    /// Where the previous batch ended, or `None` to start with the oldest row.
    pub(crate) from: Option<&'a PurgePosition>,
}

/// A kind of row that expires.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum PurgeTarget {
    /// Unpartitioned claims, which expire by `received_at`.
    Claims,
    /// Attempt counts, which expire by their last failure.
    Attempts,
    /// Stored messages, which expire by the time they were marked as done.
    Stored,
    /// Outbox messages, which expire by the time they were sent.
    Sent,
    /// Step results, which expire by the time they were stored.
    Steps,
}

impl PurgeTarget {
    /// Returns the column of the owner's record that holds the retention.
    const fn retention_column(self) -> &'static str {
        match self {
            Self::Claims | Self::Attempts | Self::Steps => "processed_retention_secs",
            Self::Stored => "stored_retention_secs",
            Self::Sent => "sent_retention_secs",
        }
    }

    /// Returns the condition that a row belongs to `owner`, which is an SQL expression.
    pub(in crate::db) fn belongs_to(self, owner: &str) -> String {
        match self {
            Self::Sent => "TRUE".to_owned(),
            _ => format!("consumer_name = {owner}"),
        }
    }

    /// Returns the table and the column that expiry is based on.
    pub(in crate::db) fn table_and_time(self, tables: &TableNames) -> (&str, &'static str) {
        match self {
            Self::Claims => (&tables.processed, "received_at"),
            Self::Attempts => (&tables.attempts, "last_failed_at"),
            Self::Stored => (&tables.messages, "done_at"),
            Self::Sent => (&tables.outbox, "sent_at"),
            Self::Steps => (&tables.steps, "written_at"),
        }
    }

    /// Returns the columns that identify a row.
    pub(in crate::db) const fn key(self) -> &'static [&'static str] {
        match self {
            Self::Sent => &["id"],
            Self::Steps => &["message_id", "consumer_name", "step"],
            _ => &["message_id", "consumer_name"],
        }
    }
}

/// The position up to which a purge has examined rows.
#[derive(Debug, Clone, PartialEq, Eq)]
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

/// Does the part of a batch that is the same on every database, in the batch's transaction.
pub(in crate::db) async fn finish_batch<Db: Dialect>(
    conn: &mut Db::Connection,
    tables: &TableNames,
    batch: &PurgeBatch<'_>,
    mut examined: u64,
    removed: u64,
    next: Option<PurgePosition>,
) -> sqlx::Result<Purged> {
    match batch.expiry.rows {
        PurgeTarget::Claims => {
            let mut forgotten = 0;
            if examined < batch.limit.into() {
                forgotten = purge_discarded::<Db>(conn, tables, batch).await?;
            }
            examined += forgotten;
            // Consumers without a creation time get a watermark too, so that they can add `created_at` later.
            if removed + forgotten > 0
                && let Owner::Consumer(consumer) = &batch.expiry.owner
            {
                ConsumerRows::<Db>::in_tables(conn, tables)
                    .raise_watermark(consumer, batch.watermark)
                    .await?;
            }
        }
        PurgeTarget::Stored if examined < batch.limit.into() => {
            examined += erase_replayed::<Db>(conn, tables, batch).await?
        }
        // This tells a resend how far back the outbox is complete.
        PurgeTarget::Sent if removed > 0 => {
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

/// Erases a batch of the owner's expired replayed dead letters, and returns their number.
async fn erase_replayed<Db: Dialect>(
    conn: &mut Db::Connection,
    tables: &TableNames,
    batch: &PurgeBatch<'_>,
) -> sqlx::Result<u64> {
    let select = Query::<Db>::new(format!(
        "SELECT id, message_id, NULL AS consumer FROM {letters} WHERE replayed_at < {cutoff} AND {HAS_PAYLOAD} \
         AND {is_in_scope} ORDER BY id LIMIT {limit}",
        limit = batch.limit,
        letters = tables.dead_letters,
        is_in_scope = is_letter_in_scope(PurgeTarget::Stored, tables),
        cutoff = time_literal::<Db>(batch.cutoff),
    ));
    let select = select
        .id(batch.expiry.owner.consumer())
        .integer(batch.expiry.retention.as_secs());
    let rows = select.uncached().all(conn).await?;
    let rows: Vec<_> = rows
        .iter()
        .map(ErasableRow::read)
        .collect::<Result<_, _>>()?;
    if rows.is_empty() {
        return Ok(0);
    }
    Erasable::DeadLetters.erase::<Db>(conn, tables, &rows).await
}

/// Returns the condition that a row belongs to the owner `$5`, whose recorded retention is still at most `$6` seconds.
///
/// A purge can run for hours, and must stop when a deploy raises the retention.
pub(in crate::db) fn is_in_scope(rows: PurgeTarget, tables: &TableNames) -> String {
    let all_identified = match rows {
        PurgeTarget::Claims => format!(" AND {}", is_all_identified(tables, "$5")),
        _ => String::new(),
    };
    let record = match rows {
        PurgeTarget::Sent => format!("{} AS recorded WHERE recorded.id = 1", tables.relay),
        _ => format!(
            "{} AS recorded WHERE recorded.consumer_name = $5",
            tables.consumers
        ),
    };
    format!(
        "{} AND (SELECT {} FROM {record}) <= $6{all_identified}",
        rows.belongs_to("$5"),
        rows.retention_column(),
    )
}

/// Returns the condition that `consumer`, which is an SQL expression, has no unidentified message.
///
/// Such a message may be a copy of any other, so the purge must forget none.
fn is_all_identified(tables: &TableNames, consumer: &str) -> String {
    let messages = &tables.messages;
    format!(
        "0 = (SELECT count(*) FROM {messages} AS queued WHERE message_id IS NULL AND consumer_name = {consumer})"
    )
}

/// Like [`is_in_scope`] for a dead letter that expires with `rows`, with the owner as `$1` and the seconds as `$2`.
///
/// Dead letters without a consumer expire with the longest recorded retention.
fn is_letter_in_scope(rows: PurgeTarget, tables: &TableNames) -> String {
    let (retention, consumers) = (rows.retention_column(), &tables.consumers);
    format!(
        "(consumer_name = $1 AND (SELECT {retention} FROM {consumers} WHERE consumer_name = $1) <= $2 \
         OR consumer_name IS NULL AND (SELECT max({retention}) FROM {consumers}) <= $2)"
    )
}

/// Returns the condition that an open dead letter or an unfinished message still needs the row `old`. An entry without
/// a consumer counts for every consumer, and an unfinished stored message protects its own row.
pub(in crate::db) fn is_needed(rows: PurgeTarget, tables: &TableNames) -> String {
    // A dead letter without a consumer is closed while its replay waits to be identified.
    // With EXISTS, PostgreSQL could read the whole table to hash it.
    let is_open_or_queued = format!(
        "AND (letter.replayed_at IS NULL AND letter.discarded_at IS NULL OR (letter.consumer_name IS NULL AND 0 < ( \
             SELECT count(*) FROM {messages} AS queued \
             WHERE {IS_REPLAY_OF_LETTER})))",
        messages = tables.messages,
    );
    let is_not_done = &*format!("AND waiting.status <> {Done}");
    let (is_open, is_unfinished) = match rows {
        PurgeTarget::Sent => return "FALSE".to_owned(),
        // An operator can also replay a closed dead letter or a done message, which must not repeat an external call.
        PurgeTarget::Steps => ("", ""),
        PurgeTarget::Claims => (is_open_or_queued.as_str(), is_not_done),
        _ => (
            "AND letter.replayed_at IS NULL AND letter.discarded_at IS NULL",
            is_not_done,
        ),
    };
    // No row has an empty consumer. With `=` in place of that list, PostgreSQL 18 reads all messages to hash them.
    format!(
        "(EXISTS (SELECT 1 FROM {dead_letters} AS letter \
             WHERE letter.message_id = old.message_id {is_open} \
             AND COALESCE(letter.consumer_name, old.consumer_name) = old.consumer_name) \
         OR EXISTS (SELECT 1 FROM {messages} AS waiting \
             WHERE waiting.message_id = old.message_id {is_unfinished} \
             AND waiting.consumer_name IN (old.consumer_name, '')))",
        dead_letters = tables.dead_letters,
        messages = tables.messages,
    )
}

/// Deletes a batch of the owner's expired discarded dead letters, and returns their number.
async fn purge_discarded<Db: Dialect>(
    conn: &mut Db::Connection,
    tables: &TableNames,
    batch: &PurgeBatch<'_>,
) -> sqlx::Result<u64> {
    let (letters, cutoff) = (&tables.dead_letters, time_literal::<Db>(batch.cutoff));
    // The watermark takes over from the entry, so it must pass a creation time that was ahead of the clock.
    let is_expired =
        format!("discarded_at < {cutoff} AND (created_at IS NULL OR created_at < {cutoff})");
    let select = Query::<Db>::new(format!(
        "SELECT id FROM {letters} AS old WHERE {is_expired} AND {} AND {} AND NOT {} LIMIT {}",
        is_all_identified(tables, "$1"),
        is_letter_in_scope(PurgeTarget::Claims, tables),
        is_needed(PurgeTarget::Claims, tables),
        batch.limit,
    ));
    let select = select
        .id(batch.expiry.owner.consumer())
        .integer(batch.expiry.retention.as_secs());
    let rows = select.uncached().all(conn).await?;
    if rows.is_empty() {
        return Ok(0);
    }
    let ids: sqlx::Result<Vec<i64>> = rows.iter().map(|row| row.integer(0)).collect();
    let delete = format!(
        "DELETE FROM {letters} WHERE {} AND {is_expired}",
        has_id(ids?)
    );
    Query::<Db>::new(delete).uncached().execute(conn).await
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
