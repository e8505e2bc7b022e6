//! Finds out where the inbox's tables are in a cluster, and refuses every layout that is not exactly-once.

use inbox_core::schema::{TableKind, Tables};
use sqlx::{PgConnection, Postgres};

use super::objects::{name, written_tables};
use crate::db::driver::query::{all_rows, one_row};
use crate::db::postgres::literals::text;
use crate::db::startup::inspect::Finding;

/// The state of an inbox's tables, and of the session, in a database with Citus.
pub(in crate::db) struct Layout {
    pub(in crate::db) is_coordinator: bool,
    /// Whether Citus moves every table in the schema to a worker node.
    pub(in crate::db) has_distributed_schema: bool,
    /// Whether the migration has distributed both tables of claims.
    pub(in crate::db) is_distributed: bool,
    /// Whether a write to any of the plain tables forces two-phase commit.
    pub(in crate::db) forces_two_phase: bool,
    /// The other inbox tables that Citus manages.
    misplaced: Vec<String>,
    propagates_settings: bool,
    commits_asynchronously: bool,
}

impl Layout {
    /// Returns `None` if the database does not have the extension. `tables` must name their schema.
    pub(in crate::db) async fn read(
        conn: &mut PgConnection,
        tables: &Tables,
    ) -> sqlx::Result<Option<Self>> {
        let select = "SELECT (to_regclass('pg_dist_partition') IS NOT NULL)::int AS has_citus, \
            (to_regclass('pg_dist_schema') IS NOT NULL)::int AS is_supported";
        let catalog = one_row::<Postgres>(conn, select).await?;
        if !catalog.flag("has_citus")? {
            return Ok(None);
        }
        if !catalog.flag("is_supported")? {
            return Err(sqlx::Error::Configuration(
                "Citus is older than version 12; upgrade it, and run `ALTER EXTENSION citus UPDATE`".into(),
            ));
        }
        let select = format!(
            "SELECT (groupid = 0)::int AS is_coordinator, \
                 EXISTS (SELECT FROM pg_dist_partition WHERE logicalrelid = to_regclass({two_phase}))::int AS has_two_phase, \
                 (to_regproc({tenant}) IS NOT NULL)::int AS has_tenant, \
                 (current_setting('citus.propagate_set_commands', true) = 'local')::int AS propagates_settings, \
                 (current_setting('synchronous_commit') = 'off')::int AS commits_asynchronously, \
                 EXISTS (SELECT FROM pg_dist_schema WHERE schemaid = to_regnamespace(quote_ident({schema})))::int \
                    AS has_distributed_schema \
             FROM pg_dist_local_group",
            schema = text(tables.schema_name()),
            two_phase = text(&*name(tables, "two_phase")),
            tenant = text(&*name(tables, "tenant")),
        );
        let node = one_row::<Postgres>(conn, select).await?;
        let select = format!(
            "SELECT relname::text, (logicalrelid IS NOT NULL)::int AS is_managed, \
                 CASE partmethod WHEN 'h' THEN column_to_column_name(logicalrelid, partkey) = 'tenant' END::int \
                    AS is_by_tenant, \
                 EXISTS (SELECT FROM pg_trigger \
                     WHERE tgrelid = class.oid AND tgname = 'inbox_two_phase' AND tgenabled = 'A')::int AS has_trigger \
             FROM unnest({}) AS name JOIN pg_class AS class ON class.oid = to_regclass(name) \
                 LEFT JOIN pg_dist_partition ON logicalrelid = class.oid ORDER BY 1",
            written_tables(tables)
        );
        let claims = [TableKind::Processed, TableKind::Partitioned].map(|kind| tables.name(kind));
        let (mut forces_two_phase, mut misplaced, mut by_tenant) =
            (node.flag("has_two_phase")?, Vec::new(), Vec::new());
        for row in all_rows::<Postgres>(conn, select).await? {
            let (table, is_managed) = (row.text("relname")?, row.flag("is_managed")?);
            if !is_managed {
                forces_two_phase &= row.flag("has_trigger")?;
            } else if row.optional_integer("is_by_tenant")? == Some(1) && claims.contains(&&*table)
            {
                by_tenant.push(table);
            } else {
                misplaced.push(table);
            }
        }
        let is_distributed = node.flag("has_tenant")? && by_tenant.len() == claims.len();
        if !is_distributed {
            misplaced.append(&mut by_tenant);
        }
        Ok(Some(Self {
            is_coordinator: node.flag("is_coordinator")?,
            has_distributed_schema: node.flag("has_distributed_schema")?,
            is_distributed,
            forces_two_phase,
            misplaced,
            propagates_settings: node.optional_integer("propagates_settings")? == Some(1),
            commits_asynchronously: node.flag("commits_asynchronously")?,
        }))
    }

    pub(in crate::db) fn problems(&self) -> Vec<Finding> {
        if !self.is_coordinator {
            return vec![Finding::problem(
                "the server is a Citus worker node, but the inbox's tables belong on the coordinator; connect the \
                 pool to the coordinator",
            )];
        }
        let mut problems = Vec::new();
        if !self.misplaced.is_empty() {
            problems.push(Finding::problem(format!(
                "Citus manages the tables {:?} in a way that the inbox cannot use; run `SELECT \
                 undistribute_table('NAME')` for each. If Citus refuses that, migrate into a new schema with `inbox \
                 migrate --schema NAME`, and copy the rows. Only `inbox migrate --colocate-with TABLE` can distribute \
                 the claims",
                self.misplaced
            )));
        }
        if !self.forces_two_phase {
            problems.push(Finding::problem(
                "the database has Citus, but the inbox's tables lack the triggers that force two-phase commit, so an \
                 effect could commit without its claim; run `inbox migrate` or add `.migrate_on_start()`",
            ));
        }
        if self.propagates_settings {
            problems.push(Finding::problem(
                "citus.propagate_set_commands = local: Citus would forward the inbox's whole queries to the worker \
                 nodes; set it to none for this pool, and run `SET LOCAL citus.propagate_set_commands = 'local'` in \
                 the handlers or middleware that need it",
            ));
        }
        if self.commits_asynchronously {
            problems.push(Finding::problem(
                "synchronous_commit = off: on Citus, a crash of the coordinator could undo half of a transaction; \
                 set it to on",
            ));
        }
        problems
    }
}
