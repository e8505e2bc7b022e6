//! Kills a session from another connection: the server goes on with the statement of a client that is gone.

use sqlx::{ConnectOptions as _, Connection as _, MySql, MySqlPool};

use crate::db::driver::{Query, run};
use crate::db::session::INTERRUPT_TIMEOUT;

/// How to find a session. Its id is not enough, because a restarted server gives it to somebody else.
#[derive(Debug, Clone)]
pub(super) struct Interrupt {
    /// For its current options: the password may have changed since the session began.
    pub(super) pool: MySqlPool,
    /// A lock that the session holds during our transactions.
    pub(super) lock: String,
    /// Its id and the client's address, in case a handler has released all locks.
    pub(super) client: (String, String),
    /// The table in which to look for those.
    pub(super) process_list: &'static str,
}

impl Interrupt {
    /// If this fails, the time limits of the session end it later.
    pub(super) async fn run(self) {
        let _ = sqlx_core::rt::timeout(INTERRUPT_TIMEOUT, self.kill()).await;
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
