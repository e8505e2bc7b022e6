//! SQLite, with a single writer and a commit hook that lets only the inbox commit.

mod claim;
mod commit;
mod dialect;
mod inspect;
mod retention;
mod schema;
mod session;
mod stored;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use inbox_core::__internal::Isolation;
use inbox_core::__internal::errors::sqlite as errors;
use inbox_core::schema::Tables;
use sqlx::{Connection as _, Sqlite, SqliteConnection, SqlitePool};

use crate::db::database::{InboxDatabase, Storage};
use crate::db::driver::checkout::Checkout;
use crate::db::startup::inspect::{InspectOptions, Inspection};
use crate::db::startup::migrate::{Files, MigrationError, apply, pending};

const FILES: Files = [
    include_str!("../../../migrations/sqlite/0001_inbox.sql"),
    include_str!("../../../migrations/sqlite/0002_builds.sql"),
    include_str!("../../../migrations/sqlite/0003_limits.sql"),
];

impl InboxDatabase for Sqlite {}

impl Storage for Sqlite {
    const MAX_CONCURRENCY: Option<usize> = Some(1);
    const ISOLATION_LEVELS: &[Isolation] = &[Isolation::ReadCommitted];

    const MIGRATIONS: &[&str] = &FILES;

    const SESSION_STATE: &str = "
        SELECT 'temporary ' || type || ' ' || name FROM temp.sqlite_schema WHERE name NOT GLOB 'sqlite_*'
        UNION ALL SELECT 'database ' || name FROM pragma_database_list WHERE name <> 'temp'
        UNION ALL SELECT 'query_only' FROM pragma_query_only WHERE query_only
        UNION ALL SELECT 'recursive_triggers' FROM pragma_recursive_triggers WHERE recursive_triggers
        UNION ALL SELECT 'ignore_check_constraints' FROM pragma_ignore_check_constraints WHERE ignore_check_constraints
        UNION ALL SELECT 'locking_mode = exclusive' FROM pragma_locking_mode WHERE locking_mode = 'exclusive'";

    async fn commits_of_others(conn: &mut sqlx::SqliteConnection) -> sqlx::Result<i64> {
        crate::db::driver::query::one_row::<Self>(conn, "PRAGMA data_version")
            .await?
            .integer(0)
    }

    async fn migrate(
        conn: &mut SqliteConnection,
        tables: &Tables,
    ) -> Result<Vec<String>, MigrationError> {
        if let Some(schema) = tables.schema_name() {
            return Err(MigrationError::NoSchemas {
                database: <Self as sqlx::Database>::NAME,
                schema: schema.to_owned(),
            });
        }
        let missing = pending::<Self>(conn, FILES, tables, "main").await?;
        if missing.is_empty() {
            return Ok(Vec::new());
        }
        let mut tx = conn.begin_with("BEGIN IMMEDIATE").await?;
        let warnings = apply::<Self>(&mut tx, FILES, tables, "main").await?;
        tx.commit().await?;
        Ok(warnings)
    }

    async fn inspect(
        conn: &mut SqliteConnection,
        tables: &Tables,
        options: &InspectOptions,
    ) -> sqlx::Result<Inspection<Self>> {
        inspect::inspect(conn, tables, options).await
    }

    /// Every statement calls the progress handler, and closing the connection drops it.
    async fn touches_connection(pool: &SqlitePool) -> sqlx::Result<bool> {
        let has_run = Arc::new(AtomicBool::new(false));
        let (mut conn, flag) = (Checkout::with_own_limits(pool).await?, Arc::clone(&has_run));
        conn.get()
            .lock_handle()
            .await?
            .set_progress_handler(1, move || {
                flag.store(true, Ordering::Release);
                true
            });
        conn.finish().await?;
        let conn = Checkout::with_own_limits(pool).await?;
        let is_touched = has_run.load(Ordering::Acquire) || Arc::strong_count(&has_run) == 1;
        conn.finish().await?;
        Ok(is_touched)
    }

    fn is_known_rollback(error: &sqlx::Error) -> bool {
        errors::is_known_rollback(error)
    }
}
