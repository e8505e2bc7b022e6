//! Prevents a canceled future from returning a connection with an open transaction to the pool.

use futures_util::future::BoxFuture;
use futures_util::{FutureExt as _, TryFutureExt as _};
use sqlx::pool::PoolConnection;
use sqlx::{Database, Pool};

/// A connection that returns to the pool only when its transaction is known to have ended.
///
/// If a future is dropped during BEGIN, the driver may not know about the transaction and would not roll it back.
#[derive(Debug)]
pub(crate) struct ConnectionGuard<Db: Database> {
    pub(crate) conn: PoolConnection<Db>,
    /// Whether the connection has no open transaction or running statement.
    pub(crate) is_done: bool,
}

impl<Db: Database> ConnectionGuard<Db> {
    pub(crate) const fn new(conn: PoolConnection<Db>) -> Self {
        Self {
            conn,
            is_done: false,
        }
    }

    /// Takes a connection from the pool. The future is boxed, because it contains all of the driver's login code.
    #[inline(never)] // See `precompiled`.
    pub(crate) fn acquire(pool: &Pool<Db>) -> BoxFuture<'static, sqlx::Result<Self>> {
        pool.acquire().map_ok(Self::new).boxed()
    }

    /// Returns the connection to the pool.
    pub(crate) fn done(mut self) {
        self.is_done = true;
    }
}

impl<Db: Database> Drop for ConnectionGuard<Db> {
    fn drop(&mut self) {
        if !self.is_done {
            self.conn.close_on_drop();
        }
    }
}
