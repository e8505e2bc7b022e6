//! Macros that repeat tests for each database.

/// Repeats its items in the modules `postgres`, `mysql` and `sqlite`, where `Db` is the database.
///
/// A first line `slow: mysql, sqlite;` puts those two copies in the second tier, as `slow_mysql` and `slow_sqlite`. Use
/// it unless the tests cover a guarantee that each database implements differently, such as the claim, the fence or a
/// lease.
#[macro_export]
macro_rules! on_each_database {
    (slow: mysql, sqlite; $($body:tt)*) => {
        $crate::on_each_server! { slow: mysql; $($body)* }
        $crate::on_database! { slow_sqlite as sqlite, Sqlite, $($body)* }
    };
    ($($body:tt)*) => {
        $crate::on_each_server! { $($body)* }
        $crate::on_database! { sqlite, Sqlite, $($body)* }
    };
}

/// Like [`on_each_database`], without SQLite. The first line can be `slow: mysql;`.
#[cfg(feature = "servers")]
#[macro_export]
macro_rules! on_each_server {
    (slow: mysql; $($body:tt)*) => {
        $crate::on_database! { postgres, Postgres, $($body)* }
        $crate::on_database! { slow_mysql as mysql, MySql, $($body)* }
    };
    ($($body:tt)*) => {
        $crate::on_database! { postgres, Postgres, $($body)* }
        $crate::on_database! { mysql, MySql, $($body)* }
    };
}

/// Expands to nothing, because the feature `servers` is off.
#[cfg(not(feature = "servers"))]
#[macro_export]
macro_rules! on_each_server {
    ($($body:tt)*) => {};
}

/// Declares one module of [`on_each_database`].
#[macro_export]
macro_rules! on_database {
    ($module:ident $(as $alias:ident)?, $database:ident, $($body:tt)*) => {
        $(
            #[allow(unused_imports)]
            use self::$module as $alias;
        )?
        mod $module {
            #[allow(unused_imports)]
            use super::*;
            #[allow(dead_code)]
            type Db = sqlx::$database;
            $($body)*
        }
    };
}
