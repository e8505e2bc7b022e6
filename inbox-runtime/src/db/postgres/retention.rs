//! A purge batch on PostgreSQL, which is one statement under a transaction-level advisory lock.

use sha2::{Digest as _, Sha256};
use sqlx::{AssertSqlSafe, Connection as _, PgConnection, Postgres};

use super::dialect::{Statements, milliseconds};
use crate::db::database::Purging;
use crate::db::driver::query::{Query, one_row};
use crate::db::driver::table_names::TableNames;
use crate::db::driver::time::microseconds;
use crate::db::operations::retention::{
    LOCK_TIMEOUT, PurgeBatch, PurgePosition, Purged, STATEMENT_TIMEOUT, erase_expired,
    finish_batch, is_in_scope, is_needed, with_scope,
};

impl Purging for Postgres {
    async fn purge(
        conn: &mut PgConnection,
        statements: &Statements,
        batch: &PurgeBatch<'_>,
    ) -> sqlx::Result<Purged> {
        let mut tx = conn.begin_with(AssertSqlSafe(begin(statements))).await?;
        // A session-level lock would leak behind a pooler.
        let lock = format!(
            "SELECT pg_try_advisory_xact_lock({})::int",
            lock_key(&statements.tables.processed)
        );
        if !one_row::<Self>(&mut tx, lock).await?.flag(0)? {
            tx.rollback().await?;
            return Ok(Purged::Elsewhere);
        }
        let purged = match batch.expiry.deletes() {
            true => delete_expired(&mut tx, &statements.tables, batch).await?,
            false => erase_expired::<Self>(&mut tx, &statements.tables, batch).await?,
        };
        tx.commit().await?;
        Ok(purged)
    }
}

async fn delete_expired(
    conn: &mut PgConnection,
    tables: &TableNames,
    batch: &PurgeBatch<'_>,
) -> sqlx::Result<Purged> {
    let delete = Query::<Postgres>::new(delete_batch(tables, batch));
    let row = with_scope(delete, batch)
        .text(batch.from.map_or("-infinity", |from| &from.at))
        .integer(microseconds(batch.cutoff))
        .integer(batch.from.map_or(0, |from| from.kept))
        .integer(batch.limit)
        .uncached()
        .one(conn)
        .await?;
    let removed = row.integer("removed")?;
    let (examined, last, kept) = (
        row.integer("examined")?,
        row.optional_text("last_at")?,
        row.integer("kept")?,
    );
    let next = last.map(|at| PurgePosition::after(batch.from, at, kept));
    finish_batch::<Postgres>(conn, tables, batch, examined, removed, next).await
}

pub(super) fn delete_batch(tables: &TableNames, batch: &PurgeBatch<'_>) -> String {
    let (table, time) = batch.expiry.rows.table_and_time(tables);
    let key = batch.expiry.rows.key();
    // The DELETE compares the time too, in case a row has changed. `IS TRUE` keeps that comparison from becoming a
    // join. With stale statistics, a join took 27 s instead of 20 ms to delete 1,000 of 50,000 rows.
    // `old` is a subquery, because Citus cannot look up plain tables while it scans a distributed one.
    format!(
        "WITH examined AS MATERIALIZED ( \
             SELECT {key}, {time} AS at, {is_needed} AS is_needed FROM ( \
                 SELECT {columns}, {time} FROM {table} \
                 WHERE {is_in_scope} AND {time} >= $3::timestamptz AND {time} < to_timestamp($4 / 1e6) \
                 ORDER BY {time} OFFSET $5 LIMIT $6) AS old), \
         removed AS ( \
             DELETE FROM {table} WHERE {first} = ANY (ARRAY (SELECT {first} FROM examined)) \
             AND (({key}, {time}) IN (SELECT {key}, at FROM examined WHERE NOT is_needed)) IS TRUE RETURNING 1) \
         SELECT count(*) AS examined, (SELECT count(*) FROM removed) AS removed, max(at)::text AS last_at, \
             count(*) FILTER (WHERE is_needed AND at = (SELECT max(at) FROM examined)) AS kept \
         FROM examined",
        is_needed = is_needed(batch.expiry.rows, tables),
        is_in_scope = is_in_scope::<Postgres>(batch, tables),
        columns = batch.expiry.rows.columns(),
        first = key[0],
        key = key.join(", "),
    )
}

/// The plan must not depend on statistics, which may be missing. The default plan then sorts 100,000 claims to find
/// the oldest 1,000, which takes 39 ms instead of 0.4.
///
/// Losing this commit in a crash only leaves old rows, except on Citus, where the coordinator could lose the watermark
/// for claims that the worker nodes have deleted.
fn begin(statements: &Statements) -> String {
    let asynchronous = statements
        .distributed()
        .map_or("SET LOCAL synchronous_commit = off;", |_| "");
    format!(
        "BEGIN ISOLATION LEVEL READ COMMITTED; \
         SET LOCAL lock_timeout = {wait}; SET LOCAL statement_timeout = {limit}; \
         SET LOCAL idle_in_transaction_session_timeout = {limit}; \
         SET LOCAL enable_seqscan = off; SET LOCAL enable_bitmapscan = off; SET LOCAL enable_sort = off; \
         {asynchronous} SET LOCAL jit = off; SET LOCAL datestyle = 'ISO'",
        wait = milliseconds(LOCK_TIMEOUT),
        limit = milliseconds(STATEMENT_TIMEOUT),
    )
}

/// Returns the key of the advisory lock for purging these tables.
fn lock_key(processed: &str) -> i64 {
    let digest = Sha256::digest(format!("inbox purge {processed}"));
    digest
        .iter()
        .take(8)
        .fold(0, |key, byte| key << 8 | i64::from(*byte))
}
