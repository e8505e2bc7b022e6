//! The parts of sqlx that are exempt from semantic versioning: `sqlx-core`, and a hidden method.
//!
//! sqlx's `Transaction` borrows or owns its connection, and always sends its own BEGIN and COMMIT. The inbox needs
//! neither, so it keeps the driver's transaction depth correct through these functions instead.

use std::future::Future;

use sqlx::{Database, SqlStr};
use sqlx_core::transaction::{TransactionManager, begin_ansi_transaction_sql};

/// Begins a transaction with `statement`, or with the driver's BEGIN. Inside a transaction, creates a savepoint.
pub fn begin<Db: Database>(
    conn: &mut Db::Connection,
    statement: Option<SqlStr>,
) -> impl Future<Output = sqlx::Result<()>> + Send {
    Db::TransactionManager::begin(conn, statement)
}

/// Returns the statement that [`begin`] sends at this depth.
#[must_use]
pub fn begin_statement(depth: usize) -> SqlStr {
    begin_ansi_transaction_sql(depth)
}

/// Releases the innermost savepoint, or commits if there is none.
pub fn commit<Db: Database>(
    conn: &mut Db::Connection,
) -> impl Future<Output = sqlx::Result<()>> + Send {
    Db::TransactionManager::commit(conn)
}

/// Rolls back to the innermost savepoint, or the whole transaction if there is none.
pub fn rollback<Db: Database>(
    conn: &mut Db::Connection,
) -> impl Future<Output = sqlx::Result<()>> + Send {
    Db::TransactionManager::rollback(conn)
}

/// Queues a [`rollback`], which runs before the connection's next statement.
pub fn start_rollback<Db: Database>(conn: &mut Db::Connection) {
    Db::TransactionManager::start_rollback(conn);
}

/// Sends the queued statements and waits for all pending responses. Unlike `ping`, it is free if there are none.
pub fn flush<Db: Database>(
    conn: &mut Db::Connection,
) -> impl Future<Output = sqlx::Result<()>> + Send {
    sqlx::Connection::flush(conn)
}

/// Returns 0 outside a transaction, 1 inside one, and 1 more for each open savepoint.
pub fn depth<Db: Database>(conn: &Db::Connection) -> usize {
    Db::TransactionManager::get_transaction_depth(conn)
}
