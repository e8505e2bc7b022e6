//! Detects poolers that give each transaction a different server session, as PgBouncer does in transaction mode.

use sqlx::{Connection as _, PgConnection, PgPool, Postgres};

use crate::db::driver::guard::ConnectionGuard;
use crate::db::driver::query::{one_row, run};
use crate::db::startup::inspect::Finding;

/// The maximum number of transactions to run while waiting to get the same session twice.
const TRIES: usize = 10;

/// Fails unless the connection matches the pooler setting. A mismatch would work by accident or fail obscurely.
pub(super) async fn check(conn: &mut PgConnection, behind_pooler: bool) -> sqlx::Result<()> {
    let wrong = match (keeps_settings(conn).await?, behind_pooler) {
        (true, false) | (false, true) => return Ok(()),
        (false, false) => Finding::SHARED_SESSIONS,
        (true, true) => {
            "behind_transaction_pooler(): a setting from one transaction was still present in the next. If you use a \
             pooler in transaction mode, it must reset its sessions (PgBouncer: server_reset_query = DISCARD ALL and \
             server_reset_query_always = 1). Otherwise, remove this option"
        }
    };
    Err(sqlx::Error::Configuration(wrong.into()))
}

/// Reports an enabled statement cache. The connection must already have run a statement with parameters.
pub(super) fn cache_finding(conn: &PgConnection) -> Option<Finding> {
    (conn.cached_statements_size() > 0).then(|| {
        Finding::problem(
            "behind_transaction_pooler(): the driver caches prepared statements, which the next transaction will not \
             find; set `.statement_cache_capacity(0)` in the pool's connect options",
        )
    })
}

/// Returns `true` if a server session keeps a setting from one transaction to the next.
async fn keeps_settings(conn: &mut PgConnection) -> sqlx::Result<bool> {
    let value = fastrand::u64(..);
    let probe = format!(
        "SELECT pg_backend_pid() AS pid, (current_setting('inbox.session', true) = '{value}')::int AS is_kept; \
         SET inbox.session = '{value}'"
    );
    let mut seen = Vec::<i64>::new();
    for _ in 0..TRIES {
        let row = one_row::<Postgres>(conn, &probe).await?;
        let session = row.integer("pid")?;
        if seen.contains(&session) {
            run::<Postgres>(conn, "RESET inbox.session").await?;
            return row.flag("is_kept");
        }
        seen.push(session);
    }
    Ok(false)
}

/// Returns `true` if a connection gets another connection's server session, or loses its own.
pub(super) async fn share_sessions(pool: &PgPool) -> sqlx::Result<bool> {
    if pool.options().get_max_connections() < 2 {
        return Ok(false);
    }
    let mut one = pool.acquire().await?;
    // The application may be using all other connections.
    let Ok(mut other) = pool.acquire().await.map(ConnectionGuard::new) else {
        return Ok(false);
    };
    let own = session_of(&mut one).await?;
    // Try several times, in case the pooler assigns sessions round-robin.
    for _ in 0..3 {
        let mut holding = other.conn.begin().await?;
        let held = session_of(&mut holding).await?;
        let after = session_of(&mut one).await?;
        holding.rollback().await?;
        let later = session_of(&mut one).await?;
        if held == own || after != own || later != own {
            return Ok(true);
        }
    }
    other.done();
    Ok(false)
}

async fn session_of(conn: &mut PgConnection) -> sqlx::Result<i64> {
    let row = one_row::<Postgres>(conn, "SELECT pg_backend_pid()").await?;
    row.integer(0)
}
