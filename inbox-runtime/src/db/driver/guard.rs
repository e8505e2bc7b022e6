//! Prevents a canceled future from returning a connection with an open transaction to the pool.

use sqlx::Database;
use sqlx::pool::PoolConnection;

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
