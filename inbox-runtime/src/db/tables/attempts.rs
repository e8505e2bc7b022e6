//! Counts a message's failures and unfinished starts, always in the caller's transaction.

use std::time::Duration;

use super::claim::{AttemptCounts, BY_KEY, ClaimKey};
use crate::db::driver::dialect::{Dialect, age};
use crate::db::values::failure_text::FailureText;

/// Adds a `failure`, if there is one, and `starts` (1, 0 or -1) to a message's row. Returns the new counts.
pub(crate) async fn record<Db: Dialect>(
    conn: &mut Db::Connection,
    statements: &Db::Statements,
    key: ClaimKey<'_>,
    failure: Option<&FailureText>,
    starts: i8,
) -> sqlx::Result<AttemptCounts> {
    let upsert = Db::sql(statements).count_attempt.fill(&[
        ("failures", if failure.is_some() { "1" } else { "0" }),
        ("starts", &starts.to_string()),
        ("first_starts", &starts.max(0).to_string()),
    ]);
    let upsert = key
        .query::<Db>(upsert)
        .text(failure.map(FailureText::as_str));
    let counts = if Db::HAS_RETURNING {
        upsert
    } else {
        upsert.execute(conn).await?;
        key.query(format!(
            "SELECT attempts, starts FROM {} WHERE {BY_KEY} {}",
            Db::table_names(statements).attempts,
            Db::FOR_UPDATE
        ))
    };
    let row = counts.one(conn).await?;
    Ok(AttemptCounts::new(
        row.integer("attempts")?,
        row.integer("starts")?,
    ))
}

/// Returns a message's counts.
pub(in crate::db) async fn read<Db: Dialect>(
    conn: &mut Db::Connection,
    statements: &Db::Statements,
    key: ClaimKey<'_>,
) -> sqlx::Result<AttemptCounts> {
    let attempts = &Db::table_names(statements).attempts;
    let select = format!("SELECT attempts, starts FROM {attempts} WHERE {BY_KEY}");
    match key.query::<Db>(select).uncached().optional(conn).await? {
        Some(row) => Ok(AttemptCounts::new(
            row.integer("attempts")?,
            row.integer("starts")?,
        )),
        None => Ok(AttemptCounts::default()),
    }
}

/// Returns the time since a message's first failure. Its row must exist.
pub(crate) async fn failing_for<Db: Dialect>(
    conn: &mut Db::Connection,
    statements: &Db::Statements,
    key: ClaimKey<'_>,
) -> sqlx::Result<Duration> {
    let attempts = &Db::table_names(statements).attempts;
    let age = age::<Db>("first_failed_at");
    let select = key.query::<Db>(format!("SELECT {age} FROM {attempts} WHERE {BY_KEY}"));
    select.one(conn).await?.age(0)
}

/// Returns the text of a message's last counted failure. Its row must exist.
pub(crate) async fn last_failure<Db: Dialect>(
    conn: &mut Db::Connection,
    statements: &Db::Statements,
    key: ClaimKey<'_>,
) -> sqlx::Result<FailureText> {
    let attempts = &Db::table_names(statements).attempts;
    let select = key.query::<Db>(format!(
        "SELECT last_failure FROM {attempts} WHERE {BY_KEY} {}",
        Db::WITHOUT_SNAPSHOT
    ));
    Ok(FailureText::new(select.one(conn).await?.text(0)?))
}

/// Decrements the count of starts, and deletes the row if both counts reach zero.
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

/// Deletes a message's counts. Returns `false` if it had none.
pub(crate) async fn forget<Db: Dialect>(
    conn: &mut Db::Connection,
    statements: &Db::Statements,
    key: ClaimKey<'_>,
) -> sqlx::Result<bool> {
    let attempts = &Db::table_names(statements).attempts;
    let delete = key.query::<Db>(format!("DELETE FROM {attempts} WHERE {BY_KEY}"));
    Ok(delete.execute(conn).await? > 0)
}
