//! Creates or upgrades the inbox tables.

use futures_util::FutureExt as _;
use futures_util::future::BoxFuture;
use inbox_core::schema::Tables;
use sqlx::Pool;

use crate::db::{InboxDatabase, MigrationError, migrations, without_statement_cache};

/// Creates or upgrades the inbox's tables under their default names.
///
/// Several processes can call this concurrently. The inbox tracks its migrations in a separate table, so they do not
/// interfere with your own sqlx migrations. To migrate during startup instead, use
/// [`InboxBuilder::migrate_on_start`](crate::InboxBuilder::migrate_on_start).
///
/// On PostgreSQL, it uses one transaction and leaves nothing on the session, so it also works through a pooler.
///
/// On PostgreSQL, it logs a warning if it creates the tables although another schema has tables with their names. See
/// [Schema and table names](crate::guide::moving_tables#schema-and-table-names).
///
/// If the tables are up to date, or a later version has upgraded them, this changes nothing. On
/// [Citus](crate::schema#citus), it also adds the triggers that force two-phase commit.
///
/// # Errors
///
/// Returns a [`MigrationError`] if the database is unavailable or a migration fails.
///
/// # Cancel safety
///
/// This function is cancel safe. If the future is dropped, its connection is closed, and the next call completes the
/// migration.
///
/// # Examples
///
/// ```
/// # #[cfg(feature = "postgres")]
/// # async fn example(pool: sqlx::PgPool) -> Result<(), inbox_runtime::schema::MigrationError> {
/// inbox_runtime::migrate(&pool).await?;
/// # Ok(()) }
/// ```
pub async fn migrate<Db: InboxDatabase>(pool: &Pool<Db>) -> Result<(), MigrationError> {
    migrate_tables(pool, &Tables::default()).await.map(drop)
}

/// Creates or upgrades the inbox's tables under custom names. Otherwise, it works like [`migrate`].
///
/// Pass the same [`Tables`] to [`InboxBuilder::tables`](crate::InboxBuilder::tables).
///
/// Returns the warnings that it has logged, for a program that has no log. Usually there are none.
///
/// # Errors
///
/// Returns a [`MigrationError`] if a name is invalid, the database is unavailable, or a migration fails.
///
/// # Cancel safety
///
/// This function is cancel safe, like [`migrate`].
///
/// # Examples
///
/// ```
/// # #[cfg(feature = "postgres")]
/// # async fn example(pool: sqlx::PgPool) -> Result<(), inbox_runtime::schema::MigrationError> {
/// let tables = inbox_runtime::schema::Tables::default().schema("messaging");
/// inbox_runtime::schema::migrate_tables(&pool, &tables).await?;
/// # Ok(()) }
/// ```
pub async fn migrate_tables<Db: InboxDatabase>(
    pool: &Pool<Db>,
    tables: &Tables,
) -> Result<Vec<String>, MigrationError> {
    migrate_boxed(pool, tables).await
}

/// Returns the SQL of each migration, oldest first, for use with your own migration tool.
///
/// `inbox migrate --print` prints the same text. Each migration records itself, so [`migrate`] does not repeat it.
/// If `tables` names a schema that does not exist, the first one creates it.
/// On PostgreSQL, [`Tables::colocate_with`] adds the scripts for [Citus](crate::schema#citus). Send each as one query.
///
/// # Errors
///
/// Returns an error if a table or schema name is invalid, or if `colocate_with` is set for another database.
///
/// # Examples
///
/// ```
/// # use inbox_runtime::schema::{MigrationError, Tables};
/// # use inbox_runtime::InboxDatabase;
/// # fn example<Db: InboxDatabase>() -> Result<(), MigrationError> {
/// for sql in inbox_runtime::schema::migration_sql::<Db>(&Tables::default())? {
///     println!("{sql}");
/// }
/// # Ok(()) }
/// ```
pub fn migration_sql<Db: InboxDatabase>(tables: &Tables) -> Result<Vec<String>, MigrationError> {
    check::<Db>(tables)?;
    let numbered = (1..).zip(migrations::<Db>(Db::MIGRATIONS, tables));
    let mut schema = tables.schema_name().and_then(Db::schema_sql);
    let text = |(number, (name, sql))| {
        let schema = schema.take().map(|it| it + ";\n\n").unwrap_or_default();
        format!("-- {number:04}_{name}\n{schema}{sql}\n")
    };
    let colocation = tables
        .colocated_with()
        .and_then(|_| Db::colocation_sql(tables));
    Ok(numbered
        .map(text)
        .chain(colocation.into_iter().flatten())
        .collect())
}

#[inline(never)] // See `precompiled`.
pub(crate) fn migrate_boxed<'a, Db: InboxDatabase>(
    pool: &'a Pool<Db>,
    tables: &'a Tables,
) -> BoxFuture<'a, Result<Vec<String>, MigrationError>> {
    Box::pin(async move {
        check::<Db>(tables)?;
        let mut conn = pool.acquire().boxed().await?;
        // A migration's lock must not return to the pool after an error or a cancellation.
        conn.close_on_drop();
        let warnings = without_statement_cache(Db::migrate(&mut conn, tables)).await?;
        for warning in &warnings {
            tracing::warn!("{warning}");
        }
        Ok(warnings)
    })
}

fn check<Db: InboxDatabase>(tables: &Tables) -> Result<(), MigrationError> {
    // The names are interpolated into SQL, so validate them first.
    tables.check()?;
    if tables.colocated_with().is_some() && Db::colocation_sql(tables).is_none() {
        return Err(MigrationError::NoCitus);
    }
    Ok(())
}
