//! Kills a session from another connection, because the server keeps running a statement after its client disconnects.

use sqlx::{ConnectOptions as _, Connection as _, MySql, MySqlPool};

use crate::db::driver::begin::INTERRUPT_TIMEOUT;
use crate::db::driver::query::{Query, run};

/// Identifies a session to kill. Its id is not enough, because a restarted server reuses ids.
#[derive(Debug, Clone)]
pub(super) struct Interrupt {
    /// Provides the current connect options, because the password may have changed since the session began.
    pub(super) pool: MySqlPool,
    /// A lock that the session holds until it returns to the pool.
    pub(super) lock: String,
    /// The session's id and client address, in case a handler has released all locks.
    pub(super) client: (String, String),
    /// The table in which to look up `client`.
    pub(super) process_list: &'static str,
}

impl Interrupt {
    /// Kills the session. If this fails, the session's timeouts end it later.
    pub(super) async fn run(self) {
        let _ = tokio::time::timeout(INTERRUPT_TIMEOUT, self.kill()).await;
    }

    async fn kill(self) -> sqlx::Result<()> {
        let mut conn = self.pool.connect_options().connect().await?;
        let (id, address) = &self.client;
        // An address without a port does not identify a client.
        let find = Query::<MySql>::new(format!(
            "SELECT CAST(COALESCE(IS_USED_LOCK($1), (SELECT ID FROM {} \
             WHERE ID = $2 AND HOST = $3 AND HOST LIKE '%:%')) AS SIGNED)",
            self.process_list
        ));
        let find = find.text(&*self.lock).text(&**id).text(&**address);
        if let Some(session) = find.one(&mut conn).await?.optional_integer(0)? {
            run::<MySql>(&mut conn, format!("KILL CONNECTION {session}")).await?;
        }
        conn.close().await
    }
}
