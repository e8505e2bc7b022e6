//! The SQL of dead letters: store, list, replay and discard.

use super::attempts;
use super::claim::{BY_KEY, ClaimKey, is_blocking};
use super::dialect::{Dialect, count_up_to, list};
use super::driver::{Query, Row};
use super::filter::{DeadLetterState, Filter};
use super::time::{microseconds, moment};
use crate::db::dead_letter::{
    DeadLetter, DeadLetterEntry, DeadLetterReason, ExistingEntry, StoredDeadLetter,
};

/// The table of dead letters. What changes an entry runs in the caller's transaction.
pub(crate) trait DeadLetterStore: Dialect {
    /// Stores a dead letter; `existing` says what happens to an open entry that it has already.
    fn store_dead_letter(
        conn: &mut Self::Connection,
        statements: &Self::Statements,
        letter: &DeadLetter<'_>,
        existing: ExistingEntry,
    ) -> impl Future<Output = sqlx::Result<()>> + Send {
        async move {
            let stored = Query::<Self>::new(insert::<Self>(statements, existing))
                .id(letter.storable_id().as_deref())
                .id(letter.consumer)
                .bytes(&letter.entry_key())
                .text(letter.source)
                .text(letter.storable_type().as_deref())
                .text(letter.handler)
                .text(letter.reason.as_str())
                .text(letter.text.as_str())
                .integer(i32::try_from(letter.attempts).unwrap_or(i32::MAX))
                .text(letter.envelope.to_document().as_str())
                .bytes(letter.payload())
                .execute(conn)
                .await?;
            if matches!(existing, ExistingEntry::Reopen) {
                check_written(stored)?;
            }
            // These reasons can come without a counted failure. A copy whose snapshot is too old to show the letter
            // must still meet a conflict, so the row of attempts is written anyway.
            if let DeadLetterReason::AttemptsExhausted | DeadLetterReason::Blocked = letter.reason
                && let (Some(consumer), Some(message_id)) = (letter.consumer, letter.id)
            {
                let key = ClaimKey {
                    consumer,
                    message_id,
                };
                attempts::record::<Self>(conn, statements, key, None, 0).await?;
            }
            Ok(())
        }
    }

    /// Counts the entries that match a filter, up to its limit.
    fn count_dead_letters(
        conn: &mut Self::Connection,
        statements: &Self::Statements,
        filter: &Filter,
    ) -> impl Future<Output = sqlx::Result<u64>> + Send {
        async move {
            let select = |rows: &str| {
                format!(
                    "SELECT {}",
                    count_up_to(
                        filter.limit.map_or(i64::MAX.unsigned_abs(), u64::from),
                        rows
                    )
                )
            };
            let rows = search::<Self>(conn, statements, filter, select).await?;
            rows.first().map_or(Ok(0), |row| row.integer(0))
        }
    }

    /// One page of entries, and the first of the next page if there is one.
    fn list_dead_letters(
        conn: &mut Self::Connection,
        statements: &Self::Statements,
        filter: &Filter,
    ) -> impl Future<Output = sqlx::Result<Vec<DeadLetterEntry>>> + Send {
        async move {
            let (beyond, direction) = match filter.oldest_first {
                false => ('<', "DESC"),
                true => ('>', "ASC"),
            };
            let after = filter.after.map(|id| format!("AND id {beyond} {id}"));
            let page = format!(
                "{} ORDER BY id {direction} LIMIT {}",
                after.unwrap_or_default(),
                filter.page_size() + 1
            );
            let select = |rows: &str| format!("SELECT {} FROM {rows} {page}", columns::<Self>());
            let rows = search::<Self>(conn, statements, filter, select).await?;
            rows.iter().map(entry).collect()
        }
    }

    /// An entry with its message.
    fn read_dead_letter(
        conn: &mut Self::Connection,
        statements: &Self::Statements,
        id: i64,
    ) -> impl Future<Output = sqlx::Result<Option<StoredDeadLetter>>> + Send {
        async move {
            let select = Query::<Self>::new(format!(
                "SELECT {}, headers, payload FROM {} WHERE id = $1",
                columns::<Self>(),
                Self::table_names(statements).dead_letters
            ));
            let Some(row) = select.integer(id).optional(conn).await? else {
                return Ok(None);
            };
            Ok(Some(StoredDeadLetter {
                entry: entry(&row)?,
                document: row.text(15)?,
                payload: row.bytes(16)?.into(),
            }))
        }
    }

    /// An entry without its message.
    fn find_dead_letter(
        conn: &mut Self::Connection,
        statements: &Self::Statements,
        id: i64,
    ) -> impl Future<Output = sqlx::Result<Option<DeadLetterEntry>>> + Send {
        find::<Self>(conn, statements, id, "")
    }

    /// Like [`find_dead_letter`](Self::find_dead_letter), and locks the entry until the transaction ends.
    fn lock_dead_letter(
        conn: &mut Self::Connection,
        statements: &Self::Statements,
        id: i64,
    ) -> impl Future<Output = sqlx::Result<Option<DeadLetterEntry>>> + Send {
        find::<Self>(conn, statements, id, Self::FOR_UPDATE)
    }

    /// An open entry other than `id` that blocks the message of this key.
    fn other_dead_letter(
        conn: &mut Self::Connection,
        statements: &Self::Statements,
        key: ClaimKey<'_>,
        id: i64,
    ) -> impl Future<Output = sqlx::Result<Option<i64>>> + Send {
        async move {
            let select = key.query::<Self>(format!(
                "SELECT id FROM {} WHERE {BY_KEY} AND id <> $3 AND {} ORDER BY id LIMIT 1",
                Self::table_names(statements).dead_letters,
                is_blocking()
            ));
            let row = select.integer(id).optional(conn).await?;
            row.map(|row| row.integer(0)).transpose()
        }
    }

    /// Notes in an entry that it was replayed, now and by whom.
    fn mark_dead_letter_replayed(
        conn: &mut Self::Connection,
        statements: &Self::Statements,
        id: i64,
        by: &str,
    ) -> impl Future<Output = sqlx::Result<()>> + Send {
        async move {
            let update = Query::<Self>::new(format!(
                "UPDATE {} SET replayed_at = {}, replayed_by = $2, replays = replays + 1 WHERE id = $1",
                Self::table_names(statements).dead_letters,
                Self::CURRENT_TIME
            ));
            check_written(update.integer(id).text(by).execute(conn).await?)
        }
    }

    /// Gives a message all its attempts again. Returns whether any failures or starts were counted.
    fn forget_counted(
        conn: &mut Self::Connection,
        statements: &Self::Statements,
        key: ClaimKey<'_>,
    ) -> impl Future<Output = sqlx::Result<bool>> + Send {
        attempts::forget::<Self>(conn, statements, key)
    }

    /// Deletes an entry and returns whether there was one.
    fn remove_dead_letter(
        conn: &mut Self::Connection,
        statements: &Self::Statements,
        id: i64,
    ) -> impl Future<Output = sqlx::Result<bool>> + Send {
        async move {
            let dead_letters = &Self::table_names(statements).dead_letters;
            let delete = Query::<Self>::new(format!("DELETE FROM {dead_letters} WHERE id = $1"));
            Ok(delete.integer(id).execute(conn).await? > 0)
        }
    }
}

impl<Db: Dialect> DeadLetterStore for Db {}

fn insert<Db: Dialect>(statements: &Db::Statements, existing: ExistingEntry) -> String {
    let dead_letters = &Db::table_names(statements).dead_letters;
    let reopens = match existing {
        ExistingEntry::Reopen => "TRUE",
        ExistingEntry::Leave => &format!("{dead_letters}.replayed_at IS NOT NULL"),
    };
    Db::sql(statements)
        .dead_letter
        .fill(&[("reopens", reopens)])
}

/// A write that a trigger swallowed must not pass for done.
const fn check_written(rows: u64) -> sqlx::Result<()> {
    match rows {
        0 => Err(sqlx::Error::RowNotFound),
        _ => Ok(()),
    }
}

async fn find<Db: Dialect>(
    conn: &mut Db::Connection,
    statements: &Db::Statements,
    id: i64,
    locking: &str,
) -> sqlx::Result<Option<DeadLetterEntry>> {
    let select = Query::<Db>::new(format!(
        "SELECT {} FROM {} WHERE id = $1 {locking}",
        columns::<Db>(),
        Db::table_names(statements).dead_letters
    ));
    let row = select.integer(id).optional(conn).await?;
    row.as_ref().map(entry).transpose()
}

/// Selects `columns` of the entries that meet the conditions of `filter`.
async fn search<Db: Dialect>(
    conn: &mut Db::Connection,
    statements: &Db::Statements,
    filter: &Filter,
    select: impl FnOnce(&str) -> String,
) -> sqlx::Result<Vec<Row<Db>>> {
    let mut conditions = String::from(match filter.state.unwrap_or_default() {
        DeadLetterState::Open => "replayed_at IS NULL",
        DeadLetterState::Replayed => "replayed_at IS NOT NULL",
        DeadLetterState::All => "TRUE",
    });
    let failed = Db::epoch_microseconds("last_failed_at");
    conditions.extend(
        filter
            .as_of
            .map(|time| format!(" AND {failed} <= {}", microseconds(time))),
    );
    let mut values = Vec::new();
    for (column, value) in [
        ("consumer_name", filter.consumer.as_deref()),
        ("source", filter.source.as_deref()),
        ("reason", filter.reason.map(DeadLetterReason::as_str)),
        ("message_type", filter.message_type.as_deref()),
    ] {
        if let Some(value) = value {
            values.push(value);
            conditions += &format!(" AND {column} = ${}", values.len());
        }
    }
    if let Some(ids) = &filter.message_ids {
        let parameters = list(ids, |id| {
            values.push(id);
            format!("${}", values.len())
        });
        conditions += &format!(" AND message_id IN ({parameters})");
    }
    let dead_letters = &Db::table_names(statements).dead_letters;
    let mut select = Query::new(select(&format!("{dead_letters} WHERE {conditions}")));
    for value in values {
        select = select.text(value);
    }
    select.uncached().all(conn).await
}

/// The columns that [`entry`] reads.
fn columns<Db: Dialect>() -> String {
    let times = ["first_failed_at", "last_failed_at", "replayed_at"].map(Db::epoch_microseconds);
    format!(
        "id, source, consumer_name, message_id, message_type, handler, reason, failure, \
         replayed_by, attempts, replays, length(payload), {}",
        times.join(", ")
    )
}

fn entry<Db: Dialect>(row: &Row<Db>) -> sqlx::Result<DeadLetterEntry> {
    Ok(DeadLetterEntry {
        id: row.integer(0)?,
        source: row.text(1)?,
        consumer: row.optional_text(2)?,
        message_id: row.optional_text(3)?,
        message_type: row.optional_text(4)?,
        handler: row.optional_text(5)?,
        reason: row.text(6)?,
        failure: row.text(7)?,
        replayed_by: row.optional_text(8)?,
        attempts: row.integer(9)?,
        replays: row.integer(10)?,
        payload_bytes: row.integer(11)?,
        first_failed_at: moment(row.integer(12)?),
        last_failed_at: moment(row.integer(13)?),
        replayed_at: row.optional_integer(14)?.map(moment),
    })
}
