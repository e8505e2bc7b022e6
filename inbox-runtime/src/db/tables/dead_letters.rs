//! Reads, locks and replays dead letters. `new_letters.rs` writes them, and `discarded.rs` discards them.

use std::collections::BTreeMap;

use bytes::Bytes;
use inbox_core::__internal::StoredId;
use inbox_core::MessageId;

use super::claim::{BY_KEY, ClaimKey};
use super::erase::IS_NOT_ERASED;
use super::filter::{DeadLetterState, Filter};
use crate::db::driver::dialect::{Dialect, as_micros, count_up_to, for_keys, has_id};
use crate::db::driver::query::{Query, Row, all_rows, changed, one_by_one, required};
use crate::db::driver::rows::rows;
use crate::db::driver::time::microseconds;
use crate::db::values::content::{Content, Difference};
use crate::db::values::dead_letter::{
    DeadLetter, DeadLetterCause, DeadLetterDetails, DeadLetterEntry, DeadLetterReason, cause,
    entry_key_of,
};
use crate::db::values::letter_status::{
    ALL_OPEN_LETTERS, IS_BLOCKING, IS_CLOSED_LETTER, IS_DISCARDED, IS_IN_FORCE, IS_OPEN_LETTER,
};
use crate::db::values::row_id::DeadLetterId;
use crate::db::values::tenant::without_tenant;

/// How many entries of an id are compared with a message, besides the one with its own entry key.
///
/// A producer that repeats one id can have any number, and each further message must not read them all. Missing an
/// entry only gives a copy a dead letter of its own.
const MAX_COMPARED: usize = 16;

rows! {
    /// The table of dead letters on one connection. Changes run in the caller's transaction.
    DeadLetterRows, dead_letters
}

impl<Db: Dialect> DeadLetterRows<'_, Db> {
    /// Returns a subquery of the entries that may be those of a message: a few with the id `$1` and the consumer `$2`
    /// that meet `condition`, and the one with the entry key `$3`. It has their `columns`, `status` and `reason`.
    pub(super) fn comparable(&self, columns: &str, condition: &str) -> String {
        let select = format!("SELECT {columns}, status, reason FROM {}", self.table);
        format!(
            "(SELECT * FROM ({select} WHERE {BY_KEY} AND {condition} LIMIT {MAX_COMPARED}) AS few \
             UNION ALL {select} WHERE entry_key = $3) AS comparable"
        )
    }

    /// Returns the payloads and types of the entries that block a message's id, or of enough of them to recognize a
    /// copy. A discarded one has no payload.
    pub(in crate::db) async fn blocking(
        self,
        key: ClaimKey<'_>,
        content: Content<'_>,
    ) -> sqlx::Result<Vec<(Option<Bytes>, Option<String>)>> {
        let select = key.query::<Db>(format!(
            "SELECT CASE WHEN discarded_at IS NULL THEN payload END, message_type FROM {} WHERE {IS_BLOCKING}",
            self.comparable("payload, message_type, discarded_at", IS_BLOCKING)
        ));
        let entry_key = entry_key_of(key.consumer, key.message_id, content);
        let rows = select.bytes(&entry_key).uncached().all(self.conn).await?;
        let read = |row: &Row<Db>| Ok((row.optional_payload(0)?, row.optional_text(1)?));
        rows.iter().map(read).collect()
    }

    /// Locks entries that block a message's id, and returns how the message differs from them if it is no copy.
    /// Returns `None` if no entry blocks the id any longer.
    pub(crate) async fn lock_blocking(
        self,
        key: ClaimKey<'_>,
        content: Content<'_>,
    ) -> sqlx::Result<Option<Difference>> {
        let select = key.query::<Db>(format!(
            "SELECT message_type FROM {} WHERE {BY_KEY} AND {IS_BLOCKING} LIMIT {MAX_COMPARED} {}",
            self.table,
            Db::FOR_UPDATE
        ));
        let rows = select.uncached().all(self.conn).await?;
        for row in &rows {
            if !content.has_other_type(row.optional_text(0)?.as_deref()) {
                return Ok(Some(Difference::Payload));
            }
        }
        Ok((!rows.is_empty()).then_some(Difference::Type))
    }

    /// Returns `true` if the message of `letter` already has an entry that was not replayed.
    pub(crate) async fn contains(self, letter: &DeadLetter<'_>) -> sqlx::Result<bool> {
        let (table, entry_key) = (self.table, letter.entry_key());
        let select = format!("SELECT id FROM {table} WHERE entry_key = $1 AND {IS_IN_FORCE}");
        let select = Query::<Db>::new(select).bytes(&entry_key).uncached();
        Ok(select.optional(self.conn).await?.is_some())
    }

    /// Counts the entries that match a filter, up to its limit.
    pub(crate) async fn count(self, filter: &Filter) -> sqlx::Result<u64> {
        let limit = filter.limit.map_or(i64::MAX.unsigned_abs(), u64::from);
        let select = self.search(filter, |rows| {
            format!("SELECT {}", count_up_to(limit, rows))
        });
        select.one(self.conn).await?.integer(0)
    }

    /// Returns one page of entries, and the first of the next page if there is one.
    pub(crate) async fn list(self, filter: &Filter) -> sqlx::Result<Vec<DeadLetterEntry>> {
        let (beyond, direction) = match filter.oldest_first {
            false => ('<', "DESC"),
            true => ('>', "ASC"),
        };
        let after = filter.after.map(|id| format!("AND id {beyond} {id}"));
        let (after, limit) = (after.unwrap_or_default(), filter.page_size() + 1);
        let select = self.search(filter, |rows| {
            let columns = columns::<Db>();
            format!("SELECT {columns} FROM {rows} {after} ORDER BY id {direction} LIMIT {limit}")
        });
        select.all(self.conn).await?.iter().map(entry).collect()
    }

    /// Groups the matching entries by cause, and returns the largest groups.
    pub(crate) async fn causes(self, filter: &Filter) -> sqlx::Result<Vec<DeadLetterCause>> {
        let [first, last] =
            ["min(first_failed_at)", "max(last_failed_at)"].map(Db::epoch_microseconds);
        let select = self.search(filter, |rows| {
            format!(
                "SELECT cause, min(consumer_name) AS consumer_name, min(reason) AS reason, min(failure) AS failure, \
                 count(*) AS letters, {first} AS first_micros, {last} AS last_micros \
                 FROM {rows} AND cause IS NOT NULL GROUP BY cause ORDER BY count(*) DESC, cause LIMIT {}",
                filter.page_size()
            )
        });
        let read = |row: &Row<Db>| {
            Ok(DeadLetterCause {
                id: row.text("cause")?,
                consumer: row.optional_text("consumer_name")?,
                reason: DeadLetterReason::from_column(&row.text("reason")?),
                pattern: cause::pattern(&row.failure("failure")?),
                count: row.integer("letters")?,
                first_failed_at: row.time("first_micros")?,
                last_failed_at: row.time("last_micros")?,
            })
        };
        select.all(self.conn).await?.iter().map(read).collect()
    }

    /// Returns the error of each of these entries.
    pub(crate) async fn failures(self, ids: &[i64]) -> sqlx::Result<BTreeMap<i64, String>> {
        if ids.is_empty() {
            return Ok(BTreeMap::new());
        }
        let ids = has_id(ids.iter().copied());
        let select = format!("SELECT id, failure FROM {} WHERE {ids}", self.table);
        let read = |row: &Row<Db>| Ok((row.integer("id")?, row.failure("failure")?));
        all_rows::<Db>(self.conn, select)
            .await?
            .iter()
            .map(read)
            .collect()
    }

    /// Returns the pattern of a cause, if an entry in any state has it.
    pub(crate) async fn pattern(self, id: &str) -> sqlx::Result<Option<String>> {
        let select = format!(
            "SELECT failure FROM {} WHERE cause = $1 LIMIT 1",
            self.table
        );
        let row = Query::<Db>::new(select).id(id).optional(self.conn).await?;
        row.map(|row| Ok(cause::pattern(&row.failure(0)?)))
            .transpose()
    }

    /// Returns an entry with its message, unless it was discarded.
    pub(crate) async fn read(self, id: i64) -> sqlx::Result<Option<DeadLetterDetails>> {
        let (columns, table) = (columns::<Db>(), self.table);
        let select = format!(
            "SELECT {columns}, headers, payload, caused_by FROM {table} WHERE id = $1 AND discarded_at IS NULL"
        );
        let select = Query::<Db>::new(select).integer(id);
        let Some(row) = select.optional(self.conn).await? else {
            return Ok(None);
        };
        Ok(Some(DeadLetterDetails {
            entry: entry(&row)?,
            document: required("headers", row.headers("headers")?)?,
            caused_by: row.optional_text("caused_by")?,
            payload: row.payload("payload")?,
        }))
    }

    /// Returns an entry without its message.
    pub(crate) async fn find(self, id: i64) -> sqlx::Result<Option<DeadLetterEntry>> {
        let (columns, table) = (columns::<Db>(), self.table);
        let select = Query::<Db>::new(format!("SELECT {columns} FROM {table} WHERE id = $1"));
        let row = select.integer(id).optional(self.conn).await?;
        row.as_ref().map(entry).transpose()
    }

    /// Reads those of these entries again that still exist, and locks them until the transaction ends. They must be
    /// sorted by id.
    pub(crate) async fn lock(
        self,
        entries: &[DeadLetterEntry],
    ) -> sqlx::Result<Vec<DeadLetterEntry>> {
        let (columns, table, lock) = (columns::<Db>(), self.table, Db::FOR_UPDATE);
        let select =
            |rows: &str| format!("SELECT {columns} FROM {table} WHERE {rows} ORDER BY id {lock}");
        let selects = for_keys::<Db>(entries.iter().map(is_entry), select);
        let rows = all_rows::<Db>(self.conn, selects.join("; ")).await?;
        rows.iter().map(entry).collect()
    }

    /// Returns an open entry other than `id` that blocks the message with this key.
    pub(crate) async fn other_blocking(
        self,
        key: ClaimKey<'_>,
        id: i64,
    ) -> sqlx::Result<Option<i64>> {
        let select = key.query::<Db>(format!(
            "SELECT id FROM {} WHERE {BY_KEY} AND id <> $3 AND {IS_BLOCKING} AND NOT ({IS_DISCARDED}) \
             ORDER BY id LIMIT 1", self.table
        ));
        let row = select.integer(id).optional(self.conn).await?;
        row.map(|row| row.integer(0)).transpose()
    }

    /// Records that `by` has replayed these entries now.
    pub(crate) async fn mark_replayed(
        self,
        entries: &[DeadLetterEntry],
        by: &str,
    ) -> sqlx::Result<()> {
        let (table, now, by) = (self.table, Db::CURRENT_TIME, Db::text_literal(by));
        let update = |rows: &str| {
            format!(
                "UPDATE {table} SET status = 'replayed', replayed_at = {now}, replayed_by = {by}, \
                 replays = replays + 1 WHERE {rows}"
            )
        };
        let updates = for_keys::<Db>(entries.iter().map(is_entry), update);
        let written = one_by_one::<Db>(self.conn, updates).await?;
        check_written((written == entries.len()).into())
    }

    /// Reopens an entry whose replay has not run. Returns `false` if the entry was discarded or erased.
    pub(in crate::db) async fn reopen(self, id: i64) -> sqlx::Result<bool> {
        let update = Query::<Db>::new(format!(
            "UPDATE {} SET status = 'open', replayed_at = NULL, last_failed_at = {} \
             WHERE id = $1 AND {IS_NOT_ERASED} AND status IN ('open', 'replayed')",
            self.table,
            Db::CURRENT_TIME
        ));
        Ok(update.integer(id).execute(self.conn).await? > 0)
    }

    /// Resets the attempt counts of the messages of dead letters.
    pub(crate) async fn reset_attempts(self, keys: &[ClaimKey<'_>]) -> sqlx::Result<()> {
        let attempts = &self.tables.attempts;
        let delete = |rows: &str| format!("DELETE FROM {attempts} WHERE {rows}");
        let deletes = for_keys::<Db>(keys.iter().map(|key| key.condition::<Db>()), delete);
        one_by_one::<Db>(self.conn, deletes).await.map(drop)
    }

    /// Deletes one or more entries, and returns whether all of them existed.
    pub(crate) async fn remove(self, ids: &[i64]) -> sqlx::Result<bool> {
        Ok(changed::<Db>(self.conn, Db::delete_by_id(self.table, ids)).await? == ids.len())
    }

    /// Builds a query for the entries that match `filter`. `select` gets the text that follows FROM.
    fn search<'f>(&self, filter: &'f Filter, select: impl FnOnce(&str) -> String) -> Query<'f, Db> {
        // The time lets the query use the purge's index, instead of reading the entries in every status.
        let all_discarded = format!("{IS_DISCARDED} AND discarded_at IS NOT NULL");
        let mut conditions = String::from(match filter.state.unwrap_or_default() {
            DeadLetterState::Open => ALL_OPEN_LETTERS,
            DeadLetterState::Replayed => "status = 'replayed'",
            DeadLetterState::All => "status IN ('open', 'replayed')",
            DeadLetterState::Discarded => &all_discarded,
        });
        conditions += &filter.period::<Db>("last_failed_at");
        if let Some(time) = filter.as_of {
            let failed = Db::epoch_microseconds("last_failed_at");
            conditions += &format!(" AND {failed} <= {}", microseconds(time));
        }
        filter.query("tenant", |matches| {
            select(&format!("{} WHERE {conditions}{matches}", self.table))
        })
    }
}

/// Fails if no row was written, which happens when a trigger discards the write.
pub(in crate::db) const fn check_written(rows: u64) -> sqlx::Result<()> {
    match rows {
        0 => Err(sqlx::Error::RowNotFound),
        _ => Ok(()),
    }
}

fn is_entry(entry: &DeadLetterEntry) -> String {
    format!("id = {}", entry.id.0)
}

/// The columns that [`entry`] reads.
fn columns<Db: Dialect>() -> String {
    let times = [
        "first_failed_at",
        "last_failed_at",
        "replayed_at",
        "created_at",
        "discarded_at",
    ]
    .map(as_micros::<Db>);
    format!(
        "id, source, consumer_name, message_id, tenant, message_type, handler, reason, failure, replayed_by, attempts, \
         replays, rerun, recipients, length(payload) AS payload_bytes, status, \
         CASE WHEN {IS_OPEN_LETTER} THEN 1 WHEN {IS_CLOSED_LETTER} THEN 0 END AS is_open, \
         CASE WHEN {IS_NOT_ERASED} THEN 0 ELSE 1 END AS is_erased, {}",
        times.join(", "),
    )
}

fn entry<Db: Dialect>(row: &Row<Db>) -> sqlx::Result<DeadLetterEntry> {
    let (stored_id, tenant) = (
        row.optional_text("message_id")?,
        row.optional_text("tenant")?,
    );
    let reason = DeadLetterReason::from_column(&row.text("reason")?);
    let valid_id = stored_id
        .as_deref()
        .filter(|_| reason != DeadLetterReason::InvalidId)
        .filter(|_| reason != DeadLetterReason::InvalidTenant)
        .and_then(|id| MessageId::from_stored(StoredId::from_encoded(id)).ok());
    // No list has such an entry, but an operator can name its id in a replay or a discard.
    let Some(is_open) = row.optional_integer("is_open")? else {
        let status = row.text("status")?;
        let text = format!(
            "the dead letter has the unknown status {status:?}; use the release that wrote it"
        );
        return Err(sqlx::Error::Decode(text.into()));
    };
    Ok(DeadLetterEntry {
        id: DeadLetterId(row.integer("id")?),
        source: row.text("source")?,
        consumer: row.optional_text("consumer_name")?,
        message_id: stored_id.map(|id| without_tenant(&id, tenant.as_deref())),
        tenant,
        valid_id,
        is_open: is_open == 1,
        message_type: row.optional_text("message_type")?,
        handler: row.optional_text("handler")?,
        reason,
        failure: row.failure("failure")?,
        replayed_by: row.optional_text("replayed_by")?,
        attempts: row.integer("attempts")?,
        rerun: row.optional_text("rerun")?,
        recipients: row
            .optional_text("recipients")?
            .unwrap_or_default()
            .split_whitespace()
            .map(str::to_owned)
            .collect(),
        replays: row.integer("replays")?,
        payload_bytes: row.integer("payload_bytes")?,
        is_erased: row.flag("is_erased")?,
        first_failed_at: row.time("first_failed_at_micros")?,
        last_failed_at: row.time("last_failed_at_micros")?,
        created_at: row.optional_time("created_at_micros")?,
        discarded_at: row.optional_time("discarded_at_micros")?,
        replayed_at: row.optional_time("replayed_at_micros")?,
    })
}
