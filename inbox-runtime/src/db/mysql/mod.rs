//! MariaDB 10.6 and later, and MySQL 8.0 and later, with InnoDB and an XA transaction around each message.
//!
//! A handler runs between `XA START` and `XA END`. There, the server rejects COMMIT, ROLLBACK and statements that
//! commit implicitly. After a deadlock it rejects every write. So only the inbox's `XA COMMIT` can make anything
//! durable.
//!
//! A first delivery costs two round trips in addition to its handler's:
//!
//! ```sql
//! SET ..; SELECT ..; XA START ..; INSERT ..                -- claim.rs
//! XA END ..; XA COMMIT .. ONE PHASE; SET ..; SELECT ..     -- commit.rs and session.rs
//! ```
//!
//! Under a backlog, the next claim joins the second one, and they share their SET and their SELECT. A duplicate then costs
//! one round trip too. MySQL needs another SET after the INSERT.

mod claim;
mod commit;
mod dialect;
mod duplicates;
mod early_reads;
mod inspect;
mod interrupt;
mod migrate;
mod prepared;
mod retention;
mod schema;
mod session;
mod settings;
mod steps;
mod stored;

use inbox_core::__internal::errors::mysql as errors;
use inbox_core::schema::Tables;
use sqlx::{MySql, MySqlConnection, MySqlPool};

use crate::db::database::{Backend, InboxDatabase, Storage};
use crate::db::driver::begin::Begin;
use crate::db::startup::hooks::counts_more;
use crate::db::startup::inspect::{Finding, InspectOptions, Inspection};
use crate::db::startup::migrate::MigrationError;
use crate::db::tables::probe::Probe;
use crate::db::tables::steps::{StepGroup, StepState};

impl InboxDatabase for MySql {}

impl Storage for MySql {
    const MIGRATIONS: &[&str] = &migrate::FILES;

    // Only MariaDB runs the first comment, and only MySQL the second. Only releasing named locks counts them.
    const SESSION_STATE: &str = "
        SELECT CAST(CONCAT('database ', DATABASE()) AS BINARY)
        UNION ALL SELECT CAST(CONCAT('role ', CURRENT_ROLE()) AS BINARY)
        UNION ALL SELECT CAST(IF(RELEASE_ALL_LOCKS() > 0, 'a named lock', NULL) AS BINARY)
        /*M! UNION ALL SELECT CAST(CONCAT(LOWER(VARIABLE_NAME), ' = ', SESSION_VALUE) AS BINARY)
            FROM information_schema.SYSTEM_VARIABLES WHERE VARIABLE_SCOPE = 'SESSION' AND SESSION_VALUE <> GLOBAL_VALUE
        UNION ALL SELECT CAST(CONCAT('@', VARIABLE_NAME, ' = ', VARIABLE_VALUE) AS BINARY)
            FROM information_schema.USER_VARIABLES */
        /*!80000 UNION ALL SELECT CAST(CONCAT(own.VARIABLE_NAME, ' = ', own.VARIABLE_VALUE) AS BINARY)
            FROM performance_schema.session_variables AS own JOIN performance_schema.global_variables AS shared
            ON shared.VARIABLE_NAME = own.VARIABLE_NAME AND shared.VARIABLE_VALUE <> own.VARIABLE_VALUE */";

    async fn migrate(
        conn: &mut MySqlConnection,
        tables: &Tables,
    ) -> Result<Vec<String>, MigrationError> {
        migrate::migrate(conn, tables).await
    }

    fn schema_sql(name: &str) -> Option<String> {
        Some(migrate::create_schema(name))
    }

    async fn inspect(
        conn: &mut MySqlConnection,
        tables: &Tables,
        options: &InspectOptions,
    ) -> sqlx::Result<Inspection<Self>> {
        inspect::inspect(conn, tables, options).await
    }

    async fn try_transaction(
        conn: &mut MySqlConnection,
        statements: &Self::Statements,
    ) -> sqlx::Result<Option<Finding>> {
        inspect::try_transaction(conn, statements).await
    }

    /// This counts statements, but not the pool's ping.
    async fn touches_connection(pool: &MySqlPool) -> sqlx::Result<bool> {
        counts_more(pool, "SHOW SESSION STATUS LIKE 'Questions'").await
    }

    async fn find_new(
        backend: &mut Backend<Self>,
        begin: &Begin,
        probes: &[Probe],
    ) -> sqlx::Result<Vec<bool>> {
        steps::find_new(backend, begin, probes).await
    }

    async fn write_steps(
        backend: &mut Backend<Self>,
        group: &StepGroup<'_>,
    ) -> sqlx::Result<Vec<StepState>> {
        steps::write_steps(backend, group).await
    }

    fn is_known_rollback(error: &sqlx::Error) -> bool {
        errors::is_known_rollback(error)
    }
}
