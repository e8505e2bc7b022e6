//! Helpers that put a timeout on every use of a connection, and close connections that are left in an unknown state.

use std::io;
use std::time::{Duration, Instant};

pub(crate) use crate::db::Checkout;
use futures_util::FutureExt as _;
use futures_util::future::BoxFuture;
use inbox_core::__internal::with_causes;
use sqlx::{Database, Pool};

use crate::db::{ConsumerRow, ConsumerRows, InboxDatabase, MAX_LOCK_WAIT, is_locked_out};

/// The timeout for the inbox's own statements. A claim adds its lock wait to this, and COMMIT has its own timeout.
pub(crate) const STATEMENT_LIMIT: Duration = Duration::from_secs(10);

// The client gives up first, so that a lock looks like any other outage.
const _: () = assert!(STATEMENT_LIMIT.as_secs() + 1 == MAX_LOCK_WAIT.as_secs());

/// How long an idle connection is kept. Preparing a new one takes longer than processing a message.
pub(crate) const RELEASE_AFTER: Duration = Duration::from_secs(5);

/// Runs statements with a timeout. A timeout is reported as a lost connection, which the caller must close.
pub(crate) fn with_timeout<'a, T: 'a>(
    limit: Duration,
    what: &'static str,
    statements: impl Future<Output = sqlx::Result<T>> + Send + 'a,
) -> impl Future<Output = sqlx::Result<T>> + Send + 'a {
    with_timeout_unboxed(limit, what, statements.boxed())
}

/// Like [`with_timeout`], but saves an allocation at the cost of [compile time](crate::task). Use it only for the
/// statements of a successful delivery.
pub(crate) async fn with_timeout_unboxed<T>(
    limit: Duration,
    what: &'static str,
    statements: impl Future<Output = sqlx::Result<T>>,
) -> sqlx::Result<T> {
    let result = tokio::time::timeout(limit, statements).await;
    result.unwrap_or_else(|_| Err(timed_out(what)))
}

/// Runs queries in a transaction. A query with parameters is two requests, which a pooler could otherwise send to
/// different sessions.
#[inline(never)] // See `precompiled`.
pub(crate) fn read<'a, Db: InboxDatabase, T: Send + 'a>(
    pool: &'a Pool<Db>,
    statements: &'a Db::Statements,
    // The double reference tells the compiler that the borrowed statements outlive the future.
    queries: impl for<'c> FnOnce(
        &'c mut Db::Connection,
        &'c &'a Db::Statements,
    ) -> BoxFuture<'c, sqlx::Result<T>>
    + Send
    + 'a,
) -> BoxFuture<'a, sqlx::Result<T>> {
    Box::pin(async move {
        let mut conn = Checkout::in_transaction(pool, statements).await?;
        let result = queries(conn.get(), &statements).await?;
        conn.finish().await.and(Ok(result))
    })
}

/// Reads the records of all consumers.
pub(crate) async fn read_consumers<Db: InboxDatabase>(
    pool: &Pool<Db>,
    statements: &Db::Statements,
) -> sqlx::Result<Vec<ConsumerRow>> {
    read(pool, statements, |conn, statements| {
        Box::pin(async move { ConsumerRows::<Db>::new(conn, *statements).all().await })
    })
    .await
}

/// Returns when a connection that is acquired now must go back to the pool, even if it is busy. The pool enforces
/// `max_lifetime` only on returned connections, and does not expose their age.
pub(crate) fn release_at<Db: Database>(pool: &Pool<Db>) -> Option<Instant> {
    Instant::now().checked_add(pool.options().get_max_lifetime()? / 10)
}

/// Returns `true` if a request for another connection would have to wait.
pub(crate) fn is_full<Db: Database>(pool: &Pool<Db>) -> bool {
    pool.num_idle() == 0 && pool.size() >= pool.options().get_max_connections()
}

/// Describes an error that ends the startup.
pub(crate) fn startup_error<Db: InboxDatabase>(error: &sqlx::Error) -> String {
    let remedy = match is_locked_out::<Db>(error) {
        true => {
            "; a lock may be holding up writes, as during a backup, so start again when that has ended"
        }
        false => "",
    };
    format!("{}{remedy}", with_causes(error))
}

pub(crate) fn timed_out(what: &str) -> sqlx::Error {
    let text = format!("{what} timed out");
    io::Error::new(io::ErrorKind::TimedOut, text).into()
}

/// Describes a failure to read the server's settings or tables at startup.
pub(crate) fn not_inspected<Db: InboxDatabase>(error: &sqlx::Error) -> String {
    let why = startup_error::<Db>(error);
    format!("the database cannot be inspected: {why}")
}
