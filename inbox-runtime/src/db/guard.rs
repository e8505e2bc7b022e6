//! Keeps what a dropped future left half done away from the pool's next user.

use sqlx::Database;
use sqlx::pool::PoolConnection;

/// A connection that goes back to the pool only when its transaction is known to have ended.
///
/// A driver that is dropped while BEGIN is under way need not know of the transaction, and would not roll it back.
#[derive(Debug)]
pub(crate) struct ConnectionGuard<Db: Database> {
    /// The connection.
    pub(crate) conn: PoolConnection<Db>,
    /// Whether nothing is open or under way on it.
    pub(crate) is_done: bool,
}

impl<Db: Database> ConnectionGuard<Db> {
    /// Guards a connection whose work is not done yet.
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
