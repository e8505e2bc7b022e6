//! Ends a transaction from another connection, on servers that keep running a statement after its client disconnects.

use futures_util::future::BoxFuture;
use sqlx::{ConnectOptions as _, Connection as _, PgPool, Postgres};

use crate::db::driver::begin::INTERRUPT_TIMEOUT;
use crate::db::driver::query::run;

#[derive(Debug)]
pub(super) struct Interrupt {
    pool: PgPool,
    /// The nonce of the transaction to end, which holds an advisory lock on it. An id of the server's would not do,
    /// because the statements that follow a claim may wait before the response with that id arrives.
    pub(super) target: Option<i64>,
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

async fn terminate(pool: PgPool, nonce: i64) -> sqlx::Result<()> {
    let mut conn = pool.connect_options().connect().await?;
    // Only the login role can end its sessions.
    let terminate = format!(
        "SET LOCAL ROLE NONE; SELECT pg_terminate_backend(pid) FROM pg_locks \
         WHERE locktype = 'advisory' AND objsubid = 1 AND (classid::bigint << 32 | objid::bigint) = {nonce}"
    );
    run::<Postgres>(&mut conn, terminate).await?;
    conn.close().await
}
