//! Keeps the tables closed to everyone, and to the roles that hosts such as Supabase and Neon offer over HTTP.

use inbox_core::__internal::Backend as _;
use inbox_core::schema::{TableKind, Tables};
use sqlx::{PgConnection, Postgres};

use super::literals::text;
use crate::db::driver::dialect::list;
use crate::db::driver::query::one_row;
use crate::db::driver::table_names::TableNames;
use crate::db::startup::inspect::Finding;

/// Selects those roles. An application that connects as one of them needs its privileges.
const WEB_ROLES: &str = "SELECT rolname FROM pg_roles WHERE rolname IN ('anon', 'anonymous', 'authenticated') AND rolname <> current_user";

/// Returns the quoted names of all tables.
pub(super) fn quoted(tables: &Tables, kinds: &[TableKind]) -> Vec<String> {
    let quoted = |&kind| Postgres::quoted_table(tables, kind);
    kinds.iter().map(quoted).collect()
}

/// Returns a statement that takes back what default privileges have granted on new tables, on their sequences, and on
/// new functions. Each of the quoted `names` may be a table, a function or neither.
pub(super) fn revoke_defaults(names: &[String]) -> String {
    // A name can contain `$$`, but no quote.
    let names = list(names, |name| format!("'{name}'"));
    let block = format!(
        "DECLARE statement text;
BEGIN FOR statement IN
    SELECT format('REVOKE ALL ON %s FROM %I', object, rolname)
    FROM ({WEB_ROLES}) AS roles,
        unnest(ARRAY[{names}]) AS name,
        LATERAL (SELECT to_regclass(name)::text UNION SELECT 'FUNCTION ' || to_regproc(name)
            UNION SELECT objid::regclass::text FROM pg_depend JOIN pg_sequence ON seqrelid = objid
                WHERE refobjid = to_regclass(name)) AS objects (object)
    WHERE object IS NOT NULL
LOOP EXECUTE statement; END LOOP; END"
    );
    format!("DO '{}'", block.replace('\'', "''"))
}

/// Reports the tables that such a role can read or change. An application may let them insert into the outbox.
pub(super) async fn check(
    conn: &mut PgConnection,
    names: &TableNames,
) -> sqlx::Result<Option<Finding>> {
    let oid = |name: &str| format!("to_regclass({})", text(name));
    let tables = list(&quoted(&names.plain, TableKind::ALL), |name| oid(name));
    let (partitioned, outbox) = (oid(&names.partitioned), oid(&names.outbox));
    let select = format!(
        "SELECT string_agg(DISTINCT format('%I.%I', nspname, relname), ', '), string_agg(DISTINCT role, ', ') \
         FROM pg_class c JOIN pg_namespace n ON n.oid = relnamespace, \
             ({WEB_ROLES} UNION SELECT 'public') AS roles (role) \
         WHERE c.oid = ANY (ARRAY[{tables}]::oid[] \
                 || ARRAY(SELECT inhrelid FROM pg_inherits WHERE inhparent = {partitioned})) \
             AND has_schema_privilege(role, n.oid, 'USAGE') \
             AND (has_table_privilege(role, c.oid, 'DELETE, TRUNCATE') OR has_any_column_privilege(role, c.oid, \
                 CASE WHEN c.oid = {outbox} THEN 'SELECT, UPDATE' ELSE 'SELECT, UPDATE, INSERT' END))"
    );
    let row = one_row::<Postgres>(conn, select).await?;
    let open = row.optional_text(0)?.zip(row.optional_text(1)?);
    Ok(open.map(|(tables, roles)| {
        Finding::risk(format!(
            "the inbox's tables are open to {roles}, which could read payloads or make messages count as processed; \
             run `REVOKE ALL ON {tables} FROM {roles}`"
        ))
    }))
}
