//! Two rules for every use of a database connection: it has a time limit, and what is left half done is closed.

use std::io;
use std::time::{Duration, Instant};

pub(crate) use inbox_core::ClosedUnlessDone;
use sqlx::{Database, Pool};

/// How long a statement of ours may take. A claim may wait for a lock on top of that; COMMIT has its own limit.
pub(crate) const STATEMENT_LIMIT: Duration = Duration::from_secs(10);

/// After so long without work a connection returns to the pool. Preparing the next one takes longer than a message.
pub(crate) const RELEASE_AFTER: Duration = Duration::from_secs(5);

/// Runs statements within a limit. Past it the error is that of a lost connection, which the caller must close.
pub(crate) async fn limited<T>(
    limit: Duration,
    what: &'static str,
    statements: impl Future<Output = Result<T, sqlx::Error>>,
) -> Result<T, sqlx::Error> {
    let answer = tokio::time::timeout(limit, statements).await;
    answer.unwrap_or_else(|_| Err(timed_out(what)))
}

/// When a connection that is taken now returns to the pool, however busy it is. Only there is one closed for its age,
/// which the pool does not tell.
pub(crate) fn release_at<Db: Database>(pool: &Pool<Db>) -> Option<Instant> {
    Instant::now().checked_add(pool.options().get_max_lifetime()? / 10)
}

pub(crate) fn timed_out(what: &str) -> sqlx::Error {
    let text = format!("{what} took longer than its limit");
    io::Error::new(io::ErrorKind::TimedOut, text).into()
}
