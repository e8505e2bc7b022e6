//! Finds out whether the pool's `after_release` or `before_acquire` runs SQL.
//!
//! sqlx does not reveal its hooks, but a private pool with the same options runs them too.

use inbox_core::__internal::with_causes;
use sqlx::Pool;

use crate::connection::{STATEMENT_LIMIT, with_timeout};
use crate::db::InboxDatabase;

/// PostgreSQL also counts a transaction when an idle session catches up with changes to the catalog.
const TRIES: usize = 3;

/// Returns `true` if connections must go through the pool between messages, or if that is unknown.
pub(crate) async fn has_hooks<Db: InboxDatabase>(
    pool: &Pool<Db>,
    statements: &Db::Statements,
) -> bool {
    // A hook's statement would reach any of the pooler's sessions, and so would the next message.
    if Db::is_behind_pooler(statements) {
        return false;
    }
    let options = pool.options().clone().min_connections(0).max_connections(1);
    let probing = probe(options.connect_lazy_with(Clone::clone(&*pool.connect_options())));
    match with_timeout(STATEMENT_LIMIT, "the check", probing).await {
        Ok(false) => return false,
        Ok(true) => {
            tracing::info!(
                "the pool has hooks, so connections return to it after each transaction"
            );
        }
        Err(error) => tracing::warn!(
            error = %with_causes(&error),
            "cannot check the pool for hooks, so connections return to it after each transaction, which is slower; \
             make sure that the database accepts one connection outside the pool"
        ),
    }
    true
}

async fn probe<Db: InboxDatabase>(pool: Pool<Db>) -> sqlx::Result<bool> {
    let mut is_touched = true;
    for _ in 0..TRIES {
        is_touched = is_touched && Db::touches_connection(&pool).await?;
    }
    pool.close().await;
    Ok(is_touched)
}
