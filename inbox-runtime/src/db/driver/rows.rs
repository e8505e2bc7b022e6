//! Declares the handles through which a connection uses the tables.

/// Declares a handle, whose methods are in the files of its subject. If that has one table, names its field in
/// [`TableNames`](super::table_names::TableNames).
macro_rules! rows {
    ($(#[$doc:meta])* $name:ident $(, $table:ident)?) => {
        $(#[$doc])*
        #[allow(dead_code, reason = "not every handle needs every field")]
        pub(crate) struct $name<'c, Db: Dialect> {
            pub(in crate::db) conn: &'c mut Db::Connection,
            pub(in crate::db) statements: &'c Db::Statements,
            pub(in crate::db) tables: &'c $crate::db::driver::table_names::TableNames,
            $(#[doc = stringify!($table)] pub(in crate::db) table: &'c str,)?
        }

        impl<'c, Db: Dialect> $name<'c, Db> {
            pub(crate) fn new(conn: &'c mut Db::Connection, statements: &'c Db::Statements) -> Self {
                let tables = Db::table_names(statements);
                Self { conn, statements, tables, $(table: &tables.$table)? }
            }
        }
    };
}
pub(in crate::db) use rows;
