//! Creates or upgrades the tables on MariaDB and MySQL, where each DDL statement commits implicitly.

use inbox_core::__private::Backend as _;
use inbox_core::{TableKind, Tables};
use sqlx::migrate::MigrateError;
use sqlx::{MySql, MySqlConnection};

use super::dialect::lock_name;
use super::inspect::resolve_database;
use crate::db::driver::{Query, run};
use crate::db::migrate::{Files, MigrationError, migrator};

pub(super) const FILES: Files = [include_str!("../../../migrations/mysql/0001_inbox.sql")];

/// How many seconds a migration waits for another one.
const WAIT: u64 = 60;

pub(super) async fn migrate(
    conn: &mut MySqlConnection,
    tables: &Tables,
) -> Result<(), MigrationError> {
    let database = resolve_database(conn, tables).await?;
    let database = database.ok_or(MigrationError::NoDatabase)?;
    let ledger = [&database, tables.name(TableKind::Migrations)]
        .map(MySql::quoted)
        .join(".");
    // The migrator's own lock does not work on MariaDB.
    let lock = lock_name("migrate", &ledger);
    let get_lock = Query::<MySql>::new(format!("SELECT GET_LOCK('{lock}', {WAIT})"));
    if !get_lock.one(conn).await?.flag(0)? {
        let busy = format!(
            "another process has been migrating the inbox tables of {database:?} for {WAIT} s"
        );
        return Err(MigrateError::Execute(sqlx::Error::Protocol(busy)).into());
    }
    let migrated = migrate_locked(conn, tables, &database, &ledger).await;
    run::<MySql>(conn, format!("DO RELEASE_LOCK('{lock}')")).await?;
    migrated
}

async fn migrate_locked(
    conn: &mut MySqlConnection,
    tables: &Tables,
    database: &str,
    ledger: &str,
) -> Result<(), MigrationError> {
    let find_ledger = Query::<MySql>::new(
        "SELECT 1 FROM information_schema.TABLES WHERE TABLE_SCHEMA = $1 AND TABLE_NAME = $2",
    );
    let find_ledger = find_ledger
        .text(database)
        .text(tables.name(TableKind::Migrations));
    if find_ledger.optional(conn).await?.is_some() {
        // A crash can leave a migration half done. All of these migrations are safe to run again.
        run::<MySql>(conn, format!("DELETE FROM {ledger} WHERE success = FALSE")).await?;
    }
    let mut migrator = migrator::<MySql>(FILES, tables);
    migrator.set_locking(false);
    Ok(migrator.run_direct(None, conn, false).await?)
}
