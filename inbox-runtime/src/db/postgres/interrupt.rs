//! Ends a transaction from another connection, where the server goes on with the statement of a client that is gone.

use sqlx::{ConnectOptions as _, Connection as _, PgPool, Postgres};

use super::literals::text;
use crate::db::driver::run;
use crate::db::session::INTERRUPT_TIMEOUT;

/// How to find a transaction. The process would not do: behind a pooler it goes on to serve others.
#[derive(Debug, Clone)]
pub(super) struct Interrupt {
    pub(super) pool: PgPool,
    /// The `MARK` of its claims; empty when there is nothing to end.
    pub(super) mark: String,
}

impl Interrupt {
    /// If this fails, the statement runs to its end.
    pub(super) async fn run(self) {
        let _ = sqlx_core::rt::timeout(INTERRUPT_TIMEOUT, self.terminate()).await;
    }

    async fn terminate(self) -> sqlx::Result<()> {
        let mut conn = self.pool.connect_options().connect().await?;
        let mark = text(&*self.mark);
        // Only the role that logged in sees its sessions. After a crash, a later transaction may get the same id.
        let terminate = format!(
            "SET LOCAL ROLE NONE; SELECT pg_terminate_backend(pid) FROM pg_stat_activity \
             WHERE backend_xid::text = split_part({mark}, '-', 1) \
             AND timestamptz_send(xact_start) <= decode(split_part({mark}, '-', 2), 'hex')"
        );
        run::<Postgres>(&mut conn, terminate).await?;
        conn.close().await
    }
}
