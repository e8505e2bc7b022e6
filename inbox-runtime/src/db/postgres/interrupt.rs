//! Ends a transaction from another connection, on servers that keep running a statement after its client disconnects.

use futures_util::future::BoxFuture;
use sqlx::{ConnectOptions as _, Connection as _, PgPool, Postgres};

use crate::db::driver::begin::INTERRUPT_TIMEOUT;
use crate::db::driver::query::run;

#[derive(Debug)]
pub(super) struct Interrupt {
    pool: PgPool,
    /// The transaction to end, if there is one.
    pub(super) target: Option<Target>,
}

/// Both ids are needed: behind a pooler a process later serves other clients, and transaction ids are reused after a
/// crash.
#[derive(Debug, Clone, Copy)]
pub(super) struct Target {
    pub(super) transaction: i64,
    pub(super) process: i64,
}

impl Interrupt {
    pub(super) const fn new(pool: PgPool) -> Self {
        Self { pool, target: None }
    }

    /// Returns a future that ends the transaction. If that fails, the statement runs to completion.
    pub(super) fn run(&self) -> Option<BoxFuture<'static, ()>> {
        let terminating = terminate(self.pool.clone(), self.target?);
        Some(Box::pin(async {
            let _ = tokio::time::timeout(INTERRUPT_TIMEOUT, terminating).await;
        }))
    }
}

async fn terminate(pool: PgPool, target: Target) -> sqlx::Result<()> {
    let mut conn = pool.connect_options().connect().await?;
    // Only the login role can see its sessions.
    let terminate = format!(
        "SET LOCAL ROLE NONE; SELECT pg_terminate_backend(pid) FROM pg_stat_activity \
         WHERE pid = {} AND backend_xid = xid('{}'::xid8)",
        target.process, target.transaction
    );
    run::<Postgres>(&mut conn, terminate).await?;
    conn.close().await
}
