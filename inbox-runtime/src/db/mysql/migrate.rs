//! Creates or upgrades the tables on MariaDB and MySQL, where each DDL statement commits implicitly.
//!
//! A migration that was interrupted has not recorded its version, so it runs again.

use inbox_core::__internal::Backend as _;
use inbox_core::schema::{TableKind, Tables};
use sqlx::{MySql, MySqlConnection};

use super::dialect::lock_name;
use super::inspect::resolve_database;
use crate::db::driver::query::{Query, run};
use crate::db::startup::migrate::{Files, MigrationError, apply, pending};
use crate::db::startup::schema::Catalog as _;

pub(super) const FILES: Files = [
    include_str!("../../../migrations/mysql/0001_inbox.sql"),
    include_str!("../../../migrations/mysql/0002_builds.sql"),
    include_str!("../../../migrations/mysql/0003_limits.sql"),
];

/// How many seconds a migration waits for another one.
const WAIT: u64 = 60;

pub(super) async fn migrate(
    conn: &mut MySqlConnection,
    tables: &Tables,
) -> Result<Vec<String>, MigrationError> {
    let database = resolve_database(conn, tables).await?;
    let database = database.ok_or(MigrationError::NoDatabase)?;
    let missing = pending::<MySql>(conn, FILES, tables, &database).await?;
    if missing.is_empty() {
        return Ok(Vec::new());
    }
    let ledger = [&database, tables.name(TableKind::Migrations)]
        .map(MySql::quoted)
        .join(".");
    let lock = lock_name("migrate", &ledger);
    let get_lock = Query::<MySql>::new(format!("SELECT GET_LOCK('{lock}', {WAIT})"));
    if !get_lock.one(conn).await?.flag(0)? {
        let busy = format!(
            "another process has been migrating the inbox tables of {database:?} for {WAIT} s"
        );
        return Err(sqlx::Error::Protocol(busy).into());
    }
    let migrated = migrate_locked(conn, tables, &database).await;
    run::<MySql>(conn, format!("DO RELEASE_LOCK('{lock}')")).await?;
    migrated
}

pub(super) fn create_schema(name: &str) -> String {
    format!("CREATE DATABASE IF NOT EXISTS {}", MySql::quoted(name))
}

async fn migrate_locked(
    conn: &mut MySqlConnection,
    tables: &Tables,
    database: &str,
) -> Result<Vec<String>, MigrationError> {
    if let Some(name) = tables.schema_name() {
        run::<MySql>(conn, create_schema(name)).await?;
    }
    // The table of claims is created first, so an interrupted migration cannot have left the others without it.
    let [claims, consumers] =
        [TableKind::Processed, TableKind::Consumers].map(|it| tables.name(it));
    let existing = MySql::describe(conn, database, &[consumers, claims]).await?;
    if existing.contains_key(consumers) && !existing.contains_key(claims) {
        let table = claims.to_owned();
        return Err(MigrationError::NoClaimsTable { table });
    }
    let warnings = apply::<MySql>(conn, FILES, tables, database).await?;
    // The pool may have turned autocommit off.
    run::<MySql>(conn, "COMMIT").await?;
    Ok(warnings)
}
