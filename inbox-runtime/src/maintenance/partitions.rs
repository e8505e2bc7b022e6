//! Creates and drops partitions of claims, for a running inbox and for `Admin`. All functions are cancel safe.

use std::time::Duration;

use sqlx::Pool;

use crate::connection::{ConnectionGuard, STATEMENT_LIMIT, limited};
use crate::db::InboxDatabase;

/// How far ahead an inbox creates partitions.
pub(crate) const AHEAD: Duration = Duration::from_hours(48);

/// How long one change may take. Detaching a partition waits for the running handlers.
const CHANGE_LIMIT: Duration = Duration::from_secs(60);

/// Returns `true` if the pool's role may create and drop partitions. Otherwise an operator does that with the CLI.
pub(super) async fn may_change<Db: InboxDatabase>(
    pool: &Pool<Db>,
    statements: &Db::Statements,
) -> sqlx::Result<bool> {
    let mut conn = ConnectionGuard::new(pool.acquire().await?);
    let reading = Db::may_change_partitions(&mut conn.conn, statements);
    let may_change = limited(STATEMENT_LIMIT, "reading the privileges", reading).await?;
    conn.done();
    Ok(may_change)
}

/// Creates a consumer's missing partitions, and returns how many.
pub(crate) async fn create<Db: InboxDatabase>(
    pool: &Pool<Db>,
    statements: &Db::Statements,
    consumer: &str,
    ahead: Duration,
) -> sqlx::Result<u64> {
    let (mut conn, mut total) = (ConnectionGuard::new(pool.acquire().await?), 0);
    loop {
        let creating = Db::create_partitions(&mut conn.conn, statements, consumer, ahead);
        match limited(CHANGE_LIMIT, "creating partitions", creating).await? {
            0 => break,
            created => total += created,
        }
        tracing::info!(consumer, total, "created partitions");
    }
    conn.done();
    Ok(total)
}

/// Drops a consumer's partitions below its watermark, and indexes finished ones. Returns the estimated rows dropped.
pub(crate) async fn drop_and_index<Db: InboxDatabase>(
    pool: &Pool<Db>,
    statements: &Db::Statements,
    consumer: &str,
) -> sqlx::Result<u64> {
    let (mut conn, mut total) = (ConnectionGuard::new(pool.acquire().await?), 0);
    loop {
        let dropping = Db::drop_partition(&mut conn.conn, statements, consumer);
        match limited(CHANGE_LIMIT, "dropping a partition", dropping).await? {
            None => break,
            Some(rows) => total += rows,
        }
    }
    let indexing = Db::index_partitions(&mut conn.conn, statements, consumer);
    match limited(CHANGE_LIMIT, "indexing partitions", indexing).await {
        Ok(()) => conn.done(),
        // After a timeout, the server finishes the build. Otherwise the next purge repeats it.
        Err(error) => {
            tracing::warn!(consumer, %error, "a partition is not indexed yet, which slows `inbox find`")
        }
    }
    Ok(total)
}
