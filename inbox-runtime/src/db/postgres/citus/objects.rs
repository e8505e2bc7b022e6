//! The functions and the table that the migration adds on Citus. They are named after the table of claims.

use inbox_core::__internal::Backend as _;
use inbox_core::schema::{TableKind, Tables};
use sqlx::Postgres;

use crate::db::driver::dialect::list;
use crate::db::driver::templates::Template;
use crate::db::postgres::literals::text;

pub(in crate::db) const TWO_PHASE: &str =
    include_str!("../../../../migrations/citus/two_phase.sql");
pub(in crate::db) const COLOCATE: &str = include_str!("../../../../migrations/citus/colocate.sql");

/// The suffix of each function, which is also its placeholder. The table has the same name as the first.
const FUNCTIONS: [&str; 7] = [
    "two_phase",
    "on_write",
    "set_timeout",
    "tenant",
    "claim",
    "barrier",
    "lock_keys",
];

/// Returns the quoted name of the object with this suffix.
pub(in crate::db) fn name(tables: &Tables, suffix: &str) -> String {
    let name = format!("{}_{suffix}", tables.name(TableKind::Processed));
    Postgres::quoted_table(&tables.clone().processed(name), TableKind::Processed)
}

/// Returns the placeholder and the quoted name of each function.
pub(in crate::db) fn functions(tables: &Tables) -> [(&'static str, String); FUNCTIONS.len()] {
    FUNCTIONS.map(|suffix| (suffix, name(tables, suffix)))
}

/// Returns an SQL array with the names of the tables that an inbox writes to.
pub(super) fn written_tables(tables: &Tables) -> String {
    let written = TableKind::ALL
        .iter()
        .filter(|kind| **kind != TableKind::Migrations);
    let names = list(written, |&kind| {
        text(&*Postgres::quoted_table(tables, kind)).to_string()
    });
    format!("ARRAY[{names}]")
}

/// Fills in the names in [`TWO_PHASE`] or [`COLOCATE`].
pub(in crate::db) fn script(file: &str, tables: &Tables) -> String {
    let table = |kind| Postgres::quoted_table(tables, kind);
    let mut values = Vec::from(functions(tables));
    values.extend([
        ("processed", table(TableKind::Processed)),
        ("partitioned", table(TableKind::Partitioned)),
        ("consumers", table(TableKind::Consumers)),
        ("tables", written_tables(tables)),
        ("anchor", text(tables.colocated_with()).to_string()),
    ]);
    let values = Vec::from_iter(values.iter().map(|(name, value)| (*name, value.as_str())));
    Template::parse(file, &values).text()
}

/// Returns the statements that drop these objects, if they exist. The inbox's tables must be gone.
pub(in crate::db) fn drop_all(tables: &Tables) -> Vec<String> {
    vec![
        format!(
            "DROP FUNCTION IF EXISTS {}",
            list(functions(tables), |(_, name)| name)
        ),
        format!("DROP TABLE IF EXISTS {}", name(tables, "two_phase")),
    ]
}
