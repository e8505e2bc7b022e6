//! Borrows a connection from the pool, for all statements outside a worker's session.
//!
//! A timeout or a shutdown can drop any statement, and its connection is then closed. A server does not notice that
//! while the statement waits for a table's lock, so each retry would leave one more session there. A checkout therefore
//! makes the server end such waits itself.

use futures_util::future::BoxFuture;
use futures_util::{FutureExt as _, TryFutureExt as _};
use inbox_core::__internal::driver;
use sqlx::Pool;
use sqlx::pool::PoolConnection;

use super::dialect::Dialect;
use super::query::{begin_counted, run};

/// A connection that is closed when it is dropped, unless [`finish`](Self::finish) has succeeded.
///
/// If a future is dropped during BEGIN, the driver may not know about the transaction and would not roll it back.
pub(crate) struct Checkout<Db: Dialect> {
    conn: PoolConnection<Db>,
    /// The statement that gives the session its own limits back.
    restore: Option<&'static str>,
    has_transaction: bool,
    is_finished: bool,
}

impl<Db: Dialect> Checkout<Db> {
    /// Takes a connection, and limits its waits. On PostgreSQL that begins a transaction, because a pooler keeps
    /// neither settings nor prepared statements any longer.
    pub(crate) fn new<'a>(
        pool: &'a Pool<Db>,
        statements: &'a Db::Statements,
    ) -> BoxFuture<'a, sqlx::Result<Self>> {
        Self::limited(pool, statements, Db::HAS_POOLER_MODE)
    }

    /// Like [`new`](Self::new), but begins a transaction on every database.
    pub(crate) fn in_transaction<'a>(
        pool: &'a Pool<Db>,
        statements: &'a Db::Statements,
    ) -> BoxFuture<'a, sqlx::Result<Self>> {
        Self::limited(pool, statements, true)
    }

    /// Takes a connection, and sends nothing. Each statement that uses a table must then limit its own wait, with
    /// [`limited`] or in the BEGIN of its transaction.
    #[inline(never)] // See `precompiled`.
    pub(crate) fn with_own_limits(pool: &Pool<Db>) -> BoxFuture<'static, sqlx::Result<Self>> {
        // The future is boxed, because it contains all of the driver's login code.
        pool.acquire().map_ok(Self::of).boxed()
    }

    #[inline(never)] // See `precompiled`.
    fn limited<'a>(
        pool: &'a Pool<Db>,
        statements: &'a Db::Statements,
        has_transaction: bool,
    ) -> BoxFuture<'a, sqlx::Result<Self>> {
        Box::pin(async move {
            let mut checkout = Self::with_own_limits(pool).await?;
            Db::check_connection(checkout.get(), statements).await?;
            let limit = Db::wait_limit(statements);
            (checkout.restore, checkout.has_transaction) = (limit.restore, has_transaction);
            match (has_transaction, limit.set) {
                (true, set) => {
                    let begin = Vec::from_iter([Db::BEGIN].into_iter().chain(set));
                    begin_counted::<Db>(checkout.get(), begin.join("; ")).await?;
                }
                (false, Some(set)) => run::<Db>(checkout.get(), set).await?,
                (false, None) => {}
            }
            Ok(checkout)
        })
    }

    const fn of(conn: PoolConnection<Db>) -> Self {
        Self {
            conn,
            restore: None,
            has_transaction: false,
            is_finished: false,
        }
    }

    pub(crate) fn get(&mut self) -> &mut Db::Connection {
        &mut self.conn
    }

    /// Commits any transaction, and returns the connection to the pool with its own settings.
    #[inline(never)] // See `precompiled`.
    pub(crate) fn finish(mut self) -> BoxFuture<'static, sqlx::Result<()>> {
        Box::pin(async move {
            if self.has_transaction {
                driver::commit::<Db>(self.get()).await?;
            }
            if let Some(restore) = self.restore {
                run::<Db>(self.get(), restore).await?;
            }
            self.return_to_pool();
            Ok(())
        })
    }

    fn return_to_pool(mut self) {
        self.is_finished = true;
    }

    /// Closes the pool's idle connections.
    pub(crate) fn close_idle(pool: &Pool<Db>) {
        for _ in 0..pool.num_idle() {
            drop(pool.try_acquire().map(Self::of));
        }
    }
}

impl<Db: Dialect> Drop for Checkout<Db> {
    fn drop(&mut self) {
        if !self.is_finished {
            self.conn.close_on_drop();
        }
    }
}

/// Returns one request that runs `sql` with limited waits, outside a transaction. After an error, the connection must
/// be closed.
pub(in crate::db) fn limited<Db: Dialect>(statements: &Db::Statements, sql: &str) -> String {
    let limit = Db::wait_limit(statements);
    Vec::from_iter([limit.set, Some(sql), limit.restore].into_iter().flatten()).join("; ")
}
