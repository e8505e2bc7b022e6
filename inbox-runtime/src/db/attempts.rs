//! Counts a message's failures, and its starts that nobody saw end; always in the caller's transaction.

use std::time::Duration;

use super::claim::{BY_KEY, ClaimKey, Counted, KEY_COLUMNS};
use super::dialect::Dialect;
use crate::db::dead_letter::FailureText;

/// Adds a `failure`, if there is one, and `starts` (1, 0 or -1) to a message's row. Returns the new counts.
pub(crate) async fn record<Db: Dialect>(
    conn: &mut Db::Connection,
    statements: &Db::Statements,
    key: ClaimKey<'_>,
    failure: Option<&FailureText>,
    starts: i8,
) -> sqlx::Result<Counted> {
    let attempts = &Db::table_names(statements).attempts;
    let failures = u8::from(failure.is_some());
    let or_add = Db::on_conflict(
        attempts,
        KEY_COLUMNS,
        &[
            ("attempts", &format!("{attempts}.attempts + {failures}")),
            (
                "starts",
                &format!("{}({attempts}.starts + {starts}, 0)", Db::GREATEST),
            ),
            (
                "last_failure",
                &format!("COALESCE($3, {attempts}.last_failure)"),
            ),
            ("last_failed_at", Db::CURRENT_TIME),
        ],
        "TRUE",
    );
    let insert = |returning: &str| {
        key.query::<Db>(format!(
            "INSERT INTO {attempts} ({KEY_COLUMNS}, attempts, starts, last_failure) \
             VALUES ($1, $2, {failures}, {starts}, COALESCE($3, '')) {or_add} {returning}",
            starts = starts.max(0),
        ))
        .text(failure.map(FailureText::as_str))
    };
    let counts = if Db::HAS_RETURNING {
        insert("RETURNING attempts, starts")
    } else {
        insert("").execute(conn).await?;
        key.query(format!(
            "SELECT attempts, starts FROM {attempts} WHERE {BY_KEY} {}",
            Db::FOR_UPDATE
        ))
    };
    let row = counts.one(conn).await?;
    Ok(Counted::new(row.integer(0)?, row.integer(1)?))
}

/// The age of a message's row, which must exist.
pub(crate) async fn failing_for<Db: Dialect>(
    conn: &mut Db::Connection,
    statements: &Db::Statements,
    key: ClaimKey<'_>,
) -> sqlx::Result<Duration> {
    let select = key.query::<Db>(format!(
        "SELECT ({now}) - ({first}) FROM {attempts} WHERE {BY_KEY}",
        now = Db::epoch_microseconds(Db::CURRENT_TIME),
        first = Db::epoch_microseconds("first_failed_at"),
        attempts = Db::table_names(statements).attempts,
    ));
    select
        .one(conn)
        .await?
        .integer(0)
        .map(Duration::from_micros)
}

/// Takes one start off the count; a row that would count nothing is deleted.
pub(crate) async fn forget_start<Db: Dialect>(
    conn: &mut Db::Connection,
    statements: &Db::Statements,
    key: ClaimKey<'_>,
) -> sqlx::Result<()> {
    let attempts = &Db::table_names(statements).attempts;
    let delete = format!("DELETE FROM {attempts} WHERE {BY_KEY} AND attempts = 0 AND starts <= 1");
    if key.query::<Db>(delete).execute(conn).await? == 0 {
        let update =
            format!("UPDATE {attempts} SET starts = starts - 1 WHERE {BY_KEY} AND starts > 0");
        key.query::<Db>(update).execute(conn).await?;
    }
    Ok(())
}

/// Deletes all that is counted against a message, and returns whether there was anything.
pub(crate) async fn forget<Db: Dialect>(
    conn: &mut Db::Connection,
    statements: &Db::Statements,
    key: ClaimKey<'_>,
) -> sqlx::Result<bool> {
    let attempts = &Db::table_names(statements).attempts;
    let delete = key.query::<Db>(format!("DELETE FROM {attempts} WHERE {BY_KEY}"));
    Ok(delete.execute(conn).await? > 0)
}
