//! Creates or upgrades the tables on PostgreSQL.

use inbox_core::Tables;
use sqlx::{PgConnection, Postgres};

use crate::db::migrate::{Files, MigrationError, migrator};

pub(super) const FILES: Files = [include_str!("../../../migrations/postgres/0001_inbox.sql")];

pub(super) async fn migrate(
    conn: &mut PgConnection,
    tables: &Tables,
) -> Result<(), MigrationError> {
    tables.check()?;
    let migrator = migrator::<Postgres>(FILES, tables);
    Ok(migrator.run_direct(None, conn, false).await?)
}
