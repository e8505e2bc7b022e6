//! Creates or upgrades the tables on SQLite.

use inbox_core::Tables;
use sqlx::{Connection as _, Sqlite, SqliteConnection};

use crate::db::migrate::{Files, MigrationError, migrator};

pub(super) const FILES: Files = [include_str!("../../../migrations/sqlite/0001_inbox.sql")];

pub(super) async fn migrate(
    conn: &mut SqliteConnection,
    tables: &Tables,
) -> Result<(), MigrationError> {
    tables.check()?;
    if let Some(schema) = tables.schema_name() {
        return Err(MigrationError::NoSchemas {
            database: <Sqlite as sqlx::Database>::NAME,
            schema: schema.to_owned(),
        });
    }
    // The migrator takes no lock here, so another process could migrate at the same time.
    let mut tx = conn.begin_with("BEGIN IMMEDIATE").await?;
    let migrator = migrator::<Sqlite>(FILES, tables);
    migrator.run_direct(None, &mut *tx, false).await?;
    Ok(tx.commit().await?)
}
