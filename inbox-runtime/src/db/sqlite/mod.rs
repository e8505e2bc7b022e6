//! SQLite: one file, one writer, and a commit hook that lets nobody but us commit.

mod baseline;
mod claim;
mod commit;
mod dialect;
mod inspect;
mod migrate;
mod retention;
mod schema;
mod session;
mod stored;

use inbox_core::__private::errors::sqlite as errors;
use inbox_core::{Isolation, Tables};
use sqlx::{Sqlite, SqliteConnection};

use crate::db::database::{InboxDatabase, Storage};
use crate::db::inspect::{InspectOptions, Inspection};
use crate::db::migrate::MigrationError;

impl InboxDatabase for Sqlite {}

impl Storage for Sqlite {
    const MAX_CONCURRENCY: Option<usize> = Some(1);
    const COMMITS_ASYNCHRONOUSLY: bool = false;
    const ISOLATION_LEVELS: &[Isolation] = &[Isolation::ReadCommitted];

    const MIGRATIONS: &[&str] = &migrate::FILES;

    async fn migrate(conn: &mut SqliteConnection, tables: &Tables) -> Result<(), MigrationError> {
        migrate::migrate(conn, tables).await
    }

    async fn inspect(
        conn: &mut SqliteConnection,
        tables: &Tables,
        options: &InspectOptions,
    ) -> sqlx::Result<Inspection<Self>> {
        inspect::inspect(conn, tables, options).await
    }

    fn is_known_rollback(error: &sqlx::Error) -> bool {
        errors::is_known_rollback(error)
    }
}
