//! Macros that repeat tests for each database.

/// Repeats its items in the modules `postgres`, `mysql` and `sqlite`, where `Db` is the database.
#[macro_export]
macro_rules! on_each_database {
    ($($body:tt)*) => {
        $crate::on_each_server! { $($body)* }
        $crate::on_database! { sqlite, Sqlite, $($body)* }
    };
}

/// The same for each database that is a server, behind a connection that can be lost.
#[macro_export]
macro_rules! on_each_server {
    ($($body:tt)*) => {
        $crate::on_database! { postgres, Postgres, $($body)* }
        $crate::on_database! { mysql, MySql, $($body)* }
    };
}

/// One module of [`on_each_database`].
#[macro_export]
macro_rules! on_database {
    ($module:ident, $database:ident, $($body:tt)*) => {
        mod $module {
            #[allow(unused_imports)]
            use super::*;
            #[allow(dead_code)]
            type Db = sqlx::$database;
            $($body)*
        }
    };
}
