//! Ends a transaction from another connection, on servers that keep running a statement after its client disconnects.

use sqlx::{ConnectOptions as _, Connection as _, PgPool, Postgres};

use super::literals::text;
use crate::db::driver::run;
use crate::db::session::INTERRUPT_TIMEOUT;

/// Identifies a transaction to end. A process id is not enough, because behind a pooler it later serves other clients.
#[derive(Debug, Clone)]
pub(super) struct Interrupt {
    pub(super) pool: PgPool,
    /// The `MARK` of the transaction's claims, or empty if there is nothing to end.
    pub(super) mark: String,
}

impl Interrupt {
    /// Ends the transaction. If this fails, the statement runs to completion.
    pub(super) async fn run(self) {
        let _ = sqlx_core::rt::timeout(INTERRUPT_TIMEOUT, self.terminate()).await;
    }

    async fn terminate(self) -> sqlx::Result<()> {
        let mut conn = self.pool.connect_options().connect().await?;
        let mark = text(&*self.mark);
        // Only the login role can see its sessions. Compare the time too, because ids are reused after a crash.
        let terminate = format!(
            "SET LOCAL ROLE NONE; SELECT pg_terminate_backend(pid) FROM pg_stat_activity \
             WHERE backend_xid::text = split_part({mark}, '-', 1) \
             AND timestamptz_send(xact_start) <= decode(split_part({mark}, '-', 2), 'hex')"
        );
        run::<Postgres>(&mut conn, terminate).await?;
        conn.close().await
    }
}
