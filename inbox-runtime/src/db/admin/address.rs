//! Describes where the tables are, for operators.

use inbox_core::schema::{TableKind, Tables};
use sqlx::Connection;

use crate::db::driver::dialect::Dialect;
use crate::db::driver::query::one_row;

/// Returns the database's address, followed by the schema and the table prefix unless they are the defaults.
pub(crate) fn address<Db: Dialect>(
    options: &<Db::Connection as Connection>::Options,
    statements: &Db::Statements,
) -> String {
    let tables = &Db::table_names(statements).plain;
    let address = Db::address(options, tables.schema_name().unwrap_or_default());
    match tables.name(TableKind::Messages) {
        name if name == Tables::default().name(TableKind::Messages) => address,
        name => format!("{address}, tables {}*", name.trim_end_matches("messages")),
    }
}

pub(crate) async fn read_server_name<Db: Dialect>(
    conn: &mut Db::Connection,
) -> sqlx::Result<Option<String>> {
    let select = format!("SELECT {}", Db::SERVER_NAME);
    one_row::<Db>(conn, select).await?.optional_text(0)
}
