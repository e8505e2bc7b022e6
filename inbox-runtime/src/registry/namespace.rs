//! Finds the installation's namespace at startup.

use sqlx::Pool;

use crate::connection::{Checkout, STATEMENT_LIMIT, read, with_timeout};
use crate::db::{InboxDatabase, create_namespace, read_namespace};

/// Returns the namespace that the migration recorded. Creates one if the tables were copied without their rows.
pub(crate) async fn recorded_namespace<Db: InboxDatabase>(
    pool: &Pool<Db>,
    statements: &Db::Statements,
) -> sqlx::Result<String> {
    if let Some(namespace) = find::<Db>(pool, statements).await? {
        return Ok(namespace);
    }
    tracing::warn!(
        "the inbox's tables have no namespace, so a new one is created; if they had one before, set it with \
         `.namespace(..)`, or idempotency keys and outgoing message ids will change"
    );
    let creating = async {
        let mut conn = Checkout::in_transaction(pool, statements).await?;
        create_namespace::<Db>(conn.get(), statements).await?;
        conn.finish().await
    };
    let created = with_timeout(STATEMENT_LIMIT, "creating the namespace", creating).await;
    // If the insert failed, another process may have been first.
    let found = find::<Db>(pool, statements).await?;
    found.ok_or_else(|| created.err().unwrap_or(sqlx::Error::RowNotFound))
}

async fn find<Db: InboxDatabase>(
    pool: &Pool<Db>,
    statements: &Db::Statements,
) -> sqlx::Result<Option<String>> {
    let reading = read(pool, statements, |conn, statements| {
        Box::pin(read_namespace::<Db>(conn, *statements))
    });
    with_timeout(STATEMENT_LIMIT, "reading the namespace", reading).await
}
