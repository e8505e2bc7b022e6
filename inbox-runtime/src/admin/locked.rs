//! Ends a read that waits for a lock on the inbox's own tables, so that the operator learns who holds it.

use std::time::Duration;

use futures_util::FutureExt as _;
use futures_util::future::{BoxFuture, Either, select};
use inbox_core::schema::Tables;
use sqlx::Pool;

use super::AdminError;
use crate::connection::Checkout;
use crate::db::{BlockingSession, InboxDatabase};

/// The time after which a read is probably waiting for a lock.
const SLOW_READ: Duration = Duration::from_secs(10);

/// Cancels `reading` if it is slow while the inbox waits for a lock. It must change nothing.
pub(super) async fn unless_locked<Db: InboxDatabase, T>(
    pool: &Pool<Db>,
    tables: &Tables,
    reading: BoxFuture<'_, Result<T, AdminError>>,
) -> Result<T, AdminError> {
    let watching = async {
        loop {
            tokio::time::sleep(SLOW_READ).await;
            // The role may not be allowed to read the server's views.
            if let Ok(Some(session)) = locking_session(pool, tables).await {
                return session;
            }
        }
    };
    match select(reading, watching.boxed()).await {
        Either::Left((result, _)) => result,
        Either::Right((session, _)) => Err(AdminError::Locked { session }),
    }
}

async fn locking_session<Db: InboxDatabase>(
    pool: &Pool<Db>,
    tables: &Tables,
) -> sqlx::Result<Option<BlockingSession>> {
    let mut conn = Checkout::with_own_limits(pool).await?;
    let sessions = Db::blocking_sessions(conn.get(), tables, SLOW_READ).await?;
    conn.finish().await?;
    Ok(sessions.into_iter().find(|it| it.holds_lock))
}
