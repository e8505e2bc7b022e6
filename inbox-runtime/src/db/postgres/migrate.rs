//! Creates or upgrades the tables on PostgreSQL, in one transaction.

use inbox_core::__internal::Backend as _;
use inbox_core::schema::Tables;
use sqlx::{Connection as _, PgConnection, Postgres};

use super::access::revoke_defaults;
use super::citus::layout::Layout;
use super::citus::objects::{COLOCATE, TWO_PHASE, functions, script};
use super::dialect::BEGIN_TO_READ;
use super::inspect::resolve_schema;
use super::procedure;
use crate::db::driver::query::run;
use crate::db::driver::table_names::TableNames;
use crate::db::startup::migrate::{Files, MigrationError, apply, pending};

pub(super) const FILES: Files = [
    include_str!("../../../migrations/postgres/0001_inbox.sql"),
    include_str!("../../../migrations/postgres/0002_builds.sql"),
    include_str!("../../../migrations/postgres/0003_limits.sql"),
];

/// All inboxes of a database share this lock, because they may create the same schema. The key is "inbox" in ASCII.
const LOCK: &str = "SELECT pg_advisory_xact_lock(x'696e626f78'::bigint)";

/// Keeps Citus from taking over the new schema and its tables.
const PLAIN_TABLES: &str = "SELECT set_config(name, 'off', true) FROM pg_settings \
    WHERE name IN ('citus.enable_schema_based_sharding', 'citus.use_citus_managed_tables')";

pub(super) async fn migrate(
    conn: &mut PgConnection,
    tables: &Tables,
) -> Result<Vec<String>, MigrationError> {
    let mut tx = conn.begin_with(BEGIN_TO_READ).await?;
    let configured_schema = tables.schema_name();
    let schema = resolve_schema(&mut tx, tables).await?;
    let tables = tables.clone().schema(schema.as_str());
    let layout = Layout::read(&mut tx, &tables).await?;
    match &layout {
        Some(layout) if !layout.is_coordinator => return Err(MigrationError::NotCoordinator),
        Some(layout) if layout.has_distributed_schema => {
            return Err(MigrationError::DistributedSchema { schema });
        }
        Some(_) => run::<Postgres>(&mut tx, PLAIN_TABLES).await?,
        None if tables.colocated_with().is_some() => return Err(MigrationError::NoCitus),
        None => {}
    }
    let missing = pending::<Postgres>(&mut tx, FILES, &tables, &schema).await?;
    let mut warnings = Vec::new();
    if !missing.is_empty() {
        run::<Postgres>(&mut tx, LOCK).await?;
        if let Some(name) = configured_schema {
            run::<Postgres>(&mut tx, create_schema(name)).await?;
        }
        warnings = apply::<Postgres>(&mut tx, FILES, &tables, &schema).await?;
    }
    let names = TableNames::new::<Postgres>(&tables, &schema);
    if let Some(layout) = layout {
        let two_phase = (!missing.is_empty() || !layout.forces_two_phase).then_some(TWO_PHASE);
        let colocate = tables.colocated_with().map(|_| COLOCATE);
        for file in two_phase.into_iter().chain(colocate) {
            run::<Postgres>(&mut tx, LOCK).await?;
            run::<Postgres>(&mut tx, script(file, &tables)).await?;
            let objects = functions(&tables).map(|(_, name)| name);
            run::<Postgres>(&mut tx, revoke_defaults(&objects)).await?;
        }
    } else if procedure::pending(&mut tx, &names).await?.is_some() {
        warnings.extend(create_procedure(&mut tx, &names).await?);
    }
    tx.commit().await?;
    Ok(warnings)
}

/// Returns a warning if the server refuses, because the inbox works without the procedure.
async fn create_procedure(
    tx: &mut PgConnection,
    names: &TableNames,
) -> sqlx::Result<Option<String>> {
    let mut savepoint = tx.begin().await?;
    let creating = async {
        run::<Postgres>(&mut savepoint, LOCK).await?;
        // Another process may have created it meanwhile, under another role.
        match procedure::pending(&mut savepoint, names).await? {
            Some(create) => run::<Postgres>(&mut savepoint, create).await,
            None => Ok(()),
        }
    };
    match creating.await {
        Err(sqlx::Error::Database(error)) => {
            savepoint.rollback().await?;
            Ok(Some(format!(
                "the claim's procedure was not created: {}; the inbox works without it, but is slower behind a \
                 transaction pooler",
                error.message()
            )))
        }
        Err(error) => Err(error),
        Ok(()) => savepoint.commit().await.and(Ok(None)),
    }
}

/// Avoids `CREATE SCHEMA IF NOT EXISTS`, which needs a privilege on the database even if the schema exists.
/// A name can contain `$$`, but no quote.
pub(super) fn create_schema(name: &str) -> String {
    let name = Postgres::quoted(name);
    format!(
        "DO 'BEGIN IF to_regnamespace(''{name}'') IS NULL THEN CREATE SCHEMA {name}; END IF; END'"
    )
}
