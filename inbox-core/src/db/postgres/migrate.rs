//! Creates or upgrades the tables on PostgreSQL.

use sqlx::{PgConnection, Postgres};

use crate::db::migrate::{Files, MigrationError, migrator};
use crate::tables::Tables;

pub(super) const FILES: Files = [
    include_str!("../../../migrations/postgres/0001_inbox.sql"),
    include_str!("../../../migrations/postgres/0002_messages.sql"),
    include_str!("../../../migrations/postgres/0003_waking.sql"),
    include_str!("../../../migrations/postgres/0004_stored.sql"),
    include_str!("../../../migrations/postgres/0005_replays.sql"),
    include_str!("../../../migrations/postgres/0006_answers.sql"),
    include_str!("../../../migrations/postgres/0007_outbox.sql"),
    include_str!("../../../migrations/postgres/0008_steps.sql"),
    include_str!("../../../migrations/postgres/0009_reports.sql"),
    include_str!("../../../migrations/postgres/0010_passed_over.sql"),
];

pub(super) async fn migrate(
    conn: &mut PgConnection,
    tables: &Tables,
) -> Result<(), MigrationError> {
    tables.check()?;
    let migrator = migrator::<Postgres>(FILES, tables);
    Ok(migrator.run_direct(None, conn, false).await?)
}
