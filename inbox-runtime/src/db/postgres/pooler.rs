//! Detects poolers that give each transaction another session of the server, as PgBouncer does in transaction mode.

use sqlx::{Connection as _, PgConnection, PgPool, Postgres};

use crate::db::driver::{one_row, run};
use crate::db::guard::ConnectionGuard;
use crate::db::inspect::Finding;

/// How many transactions may pass before one gets a session that was seen before.
const TRIES: usize = 10;

/// Fails unless the connection is of the kind that was configured: all else would work by accident, or fail obscurely.
pub(super) async fn check(conn: &mut PgConnection, behind_pooler: bool) -> sqlx::Result<()> {
    let wrong = match (keeps_settings(conn).await?, behind_pooler) {
        (true, false) | (false, true) => return Ok(()),
        (false, false) => Finding::SHARED_SESSIONS,
        (true, true) => {
            "behind_transaction_pooler(): what one transaction set is still there in the next. If a pooler in \
             transaction mode stands between, it must reset its sessions (PgBouncer: server_reset_query = DISCARD ALL \
             and server_reset_query_always = 1); if not, remove it"
        }
    };
    Err(sqlx::Error::Configuration(wrong.into()))
}

/// Finds a statement cache, on a connection that has run a statement with parameters.
pub(super) fn cache_finding(conn: &PgConnection) -> Option<Finding> {
    (conn.cached_statements_size() > 0).then(|| {
        Finding::problem(
            "behind_transaction_pooler(): the driver keeps prepared statements that the next transaction does not find; \
             give the pool's options `.statement_cache_capacity(0)`",
        )
    })
}

/// Whether a session of the server still has a setting when a later transaction gets it.
async fn keeps_settings(conn: &mut PgConnection) -> sqlx::Result<bool> {
    let value = fastrand::u64(..);
    let probe = format!(
        "SELECT pg_backend_pid(), (current_setting('inbox.session', true) = '{value}')::int; \
         SET inbox.session = '{value}'"
    );
    let mut seen = Vec::<i64>::new();
    for _ in 0..TRIES {
        let row = one_row::<Postgres>(conn, &probe).await?;
        let session = row.integer(0)?;
        if seen.contains(&session) {
            run::<Postgres>(conn, "RESET inbox.session").await?;
            return row.flag(1);
        }
        seen.push(session);
    }
    Ok(false)
}

/// Whether one connection gets the session of another, or loses its own.
pub(super) async fn share_sessions(pool: &PgPool) -> sqlx::Result<bool> {
    if pool.options().get_max_connections() < 2 {
        return Ok(false);
    }
    let mut one = pool.acquire().await?;
    // The application may have all the others.
    let Ok(mut other) = pool.acquire().await.map(ConnectionGuard::new) else {
        return Ok(false);
    };
    let own = session_of(&mut one).await?;
    // More than once, for a pooler that gives its sessions out in turn.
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
