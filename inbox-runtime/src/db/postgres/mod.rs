//! PostgreSQL 13 and later.
//!
//! When there is a backlog, a message costs one round trip in addition to its handler's:
//!
//! ```sql
//! EXECUTE inbox_fence(..);    -- commit.rs: the previous message
//! COMMIT AND CHAIN;           -- session.rs: or COMMIT and BEGIN
//! EXECUTE inbox_claim(..)     -- claim.rs
//! ```
//!
//! The SQL behind each EXECUTE is in `sql/postgres`. `pipeline.rs` and `literals.rs` assemble the round trip.
//!
//! Behind a transaction pooler, nothing may outlive a transaction. The worker's settings then follow each BEGIN as
//! SET LOCAL, and each EXECUTE is replaced with its SQL (`prepared.rs`). A single claim calls a procedure
//! instead (`procedure.rs`).

mod access;
mod blocking_sessions;
mod citus;
mod claim;
mod commit;
mod dialect;
mod durability;
mod guards;
mod inspect;
mod interrupt;
mod literals;
mod migrate;
mod partitions;
mod pipeline;
mod pooler;
mod prepared;
mod procedure;
#[cfg(test)]
mod rendered;
mod retention;
mod schema;
mod sequences;
mod session;
mod steps;
mod stored;

use std::time::Duration;

use inbox_core::__internal::errors::postgres as errors;
use inbox_core::schema::Tables;
use sqlx::{PgConnection, PgPool, Postgres};

use self::citus::{nodes, objects};
use super::values::blocking_session::BlockingSession;
use crate::db::database::{Backend, InboxDatabase, Storage};
use crate::db::driver::begin::Begin;
use crate::db::startup::hooks::counts_more;
use crate::db::startup::inspect::{Finding, InspectOptions, Inspection};
use crate::db::startup::migrate::MigrationError;
use crate::db::tables::probe::Probe;
use crate::db::tables::steps::{StepGroup, StepState};

impl InboxDatabase for Postgres {}

impl Storage for Postgres {
    const MIGRATIONS: &[&str] = &migrate::FILES;

    // The server does not list custom settings, so this tries every dotted name in the SQL that may set or read one.
    const SESSION_STATE: &str = r#"
        WITH texts (sql) AS (
            SELECT $1::text
            UNION ALL SELECT statement FROM pg_prepared_statements
            UNION ALL SELECT prosrc FROM pg_proc WHERE prosrc ~* 'set_config|current_setting|set[[:space:]]'
            UNION ALL SELECT concat(qual, ' ', with_check) FROM pg_policies
        ), custom (name) AS (
            SELECT lower((regexp_matches(replace(sql, '"', ''), '[[:alnum:]_]+(?:[.][[:alnum:]_]+)+', 'g'))[1])
            FROM texts
        )
        SELECT concat(name, ' = ', current_setting(name, true)) FROM custom WHERE current_setting(name, true) <> ''
        UNION SELECT concat(name, ' = ', setting) FROM pg_settings WHERE source = 'session' AND setting <> reset_val
        UNION SELECT concat('role ', current_user)
        UNION SELECT concat('temporary table ', relname) FROM pg_class WHERE relnamespace = pg_my_temp_schema()
        UNION SELECT 'an advisory lock' FROM pg_locks WHERE locktype = 'advisory' AND pid = pg_backend_pid()"#;

    async fn migrate(
        conn: &mut PgConnection,
        tables: &Tables,
    ) -> Result<Vec<String>, MigrationError> {
        migrate::migrate(conn, tables).await
    }

    fn schema_sql(name: &str) -> Option<String> {
        Some(migrate::create_schema(name))
    }

    fn colocation_sql(tables: &Tables) -> Option<[String; 2]> {
        Some([objects::TWO_PHASE, objects::COLOCATE].map(|file| objects::script(file, tables)))
    }

    async fn inspect(
        conn: &mut PgConnection,
        tables: &Tables,
        options: &InspectOptions,
    ) -> sqlx::Result<Inspection<Self>> {
        inspect::inspect(conn, tables, options).await
    }

    async fn check_access(
        conn: &mut PgConnection,
        statements: &dialect::Statements,
    ) -> sqlx::Result<Option<Finding>> {
        access::check(conn, &statements.tables).await
    }

    async fn check_sequences(
        conn: &mut PgConnection,
        statements: &dialect::Statements,
    ) -> sqlx::Result<Vec<Finding>> {
        sequences::check(conn, statements).await
    }

    async fn check_pooler(pool: &PgPool, is_expected: bool) -> sqlx::Result<()> {
        pooler::check(pool, is_expected).await
    }

    /// A session numbers its transactions, and the pool's ping begins none. A new session continues the numbers of an
    /// earlier one, so this includes the process.
    async fn touches_connection(pool: &PgPool) -> sqlx::Result<bool> {
        let count = "SELECT pid, ((pid::bigint << 32) + split_part(virtualtransaction, '/', 2)::bigint)::text \
                     FROM pg_locks WHERE pid = pg_backend_pid() LIMIT 1";
        counts_more(pool, count).await
    }

    fn has_nodes(statements: &dialect::Statements) -> bool {
        statements.citus.is_some()
    }

    async fn node_outage(conn: &mut PgConnection) -> sqlx::Result<Option<String>> {
        nodes::outage(conn).await
    }

    async fn blocking_sessions(
        conn: &mut PgConnection,
        tables: &Tables,
        min_age: Duration,
    ) -> sqlx::Result<Vec<BlockingSession>> {
        blocking_sessions::find(conn, tables, min_age).await
    }

    /// An INSERT locks the table before it takes an id. A prepared transaction has no process, and changes its name.
    fn select_writers(table: &str) -> Option<String> {
        Some(format!(
            "SELECT CASE WHEN pid IS NOT NULL THEN hashtextextended(virtualtransaction, 0) END \
             FROM pg_locks WHERE relation = {}::regclass AND mode = 'RowExclusiveLock' \
             AND database = (SELECT oid FROM pg_database WHERE datname = current_database())",
            literals::text(table)
        ))
    }

    async fn find_new(
        backend: &mut Backend<Self>,
        _begin: &Begin,
        probes: &[Probe],
    ) -> sqlx::Result<Vec<bool>> {
        steps::find_new(backend, probes).await
    }

    async fn write_steps(
        backend: &mut Backend<Self>,
        group: &StepGroup<'_>,
    ) -> sqlx::Result<Vec<StepState>> {
        steps::write_steps(backend, group).await
    }

    /// Citus can raise an internal error after it has committed, while it waits for the worker nodes.
    fn is_known_rollback(error: &sqlx::Error) -> bool {
        errors::is_known_rollback(error) && errors::sqlstate(error) != Some("XX000")
    }
}
