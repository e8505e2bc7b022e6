//! Creates or upgrades the inbox tables.

use futures_util::future::BoxFuture;
use inbox_core::{InvalidTableNames, Tables};
use sqlx::Pool;

use crate::db::{InboxDatabase, MigrationError, migrations};

/// Creates or upgrades the inbox tables under their default names.
///
/// Safe to run from several processes at once, and beside the application's own migrations: it keeps a ledger
/// of its own.
///
/// # Errors
///
/// [`MigrationError`] says what could not be done.
pub async fn migrate<Db: InboxDatabase>(pool: &Pool<Db>) -> Result<(), MigrationError> {
    migrate_tables(pool, &Tables::default()).await
}

/// Creates or upgrades the inbox tables under names of your own.
///
/// # Errors
///
/// [`MigrationError`] says what could not be done.
pub async fn migrate_tables<Db: InboxDatabase>(
    pool: &Pool<Db>,
    tables: &Tables,
) -> Result<(), MigrationError> {
    migrate_boxed(pool, tables).await
}

/// Returns the SQL of each migration, oldest first, for use with your own migration tool.
///
/// `inbox migrate --print` prints the same text.
///
/// # Errors
///
/// Returns an error if a table or schema name is invalid.
///
/// # Examples
///
/// ```
/// # use inbox_runtime::{InboxDatabase, InvalidTableNames, Tables};
/// # fn example<Db: InboxDatabase>() -> Result<(), InvalidTableNames> {
/// for sql in inbox_runtime::migration_sql::<Db>(&Tables::default())? {
///     println!("{sql}");
/// }
/// # Ok(()) }
/// ```
pub fn migration_sql<Db: InboxDatabase>(tables: &Tables) -> Result<Vec<String>, InvalidTableNames> {
    tables.check()?;
    let numbered = (1..).zip(migrations::<Db>(Db::MIGRATIONS, tables));
    let text = |(number, (name, sql))| format!("-- {number:04}_{name}\n{sql}\n");
    Ok(numbered.map(text).collect())
}

#[inline(never)] // See `precompiled`.
pub(crate) fn migrate_boxed<'a, Db: InboxDatabase>(
    pool: &'a Pool<Db>,
    tables: &'a Tables,
) -> BoxFuture<'a, Result<(), MigrationError>> {
    Box::pin(async move {
        // Names first: no statement is sent with a name that was not checked.
        tables.check()?;
        let mut conn = pool.acquire().await?;
        // The migrator's lock belongs to the session; an error or a dropped future would leave it to the pool.
        conn.close_on_drop();
        Db::migrate(&mut conn, tables).await
    })
}
