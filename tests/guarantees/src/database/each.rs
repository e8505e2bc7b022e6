//! Macros that repeat tests for each database.
//!
//! Call them with parentheses, because rustfmt leaves the contents of braces alone. They take items instead of generic
//! functions, because a handler cannot be generic over its database.

/// Repeats its items in the modules `postgres`, `mysql` and `sqlite`, where `Db` is the database.
///
/// Use it for a guarantee that each database implements differently, such as the claim, the fence or a lease. Otherwise,
/// use [`on_each_database_tiered`](crate::on_each_database_tiered).
#[macro_export]
macro_rules! on_each_database {
    ($($body:tt)*) => {
        $crate::on_each_server! { $($body)* }
        $crate::on_database! { sqlite, Sqlite, $($body)* }
    };
}

/// Like [`on_each_database`], with two of the copies in the second tier, as `slow_mysql` and `slow_sqlite`.
#[macro_export]
macro_rules! on_each_database_tiered {
    ($($body:tt)*) => {
        $crate::on_each_server_tiered! { $($body)* }
        $crate::on_database! { slow_sqlite as sqlite, Sqlite, $($body)* }
    };
}

/// Like [`on_each_database`], without SQLite.
#[macro_export]
macro_rules! on_each_server {
    ($($body:tt)*) => {
        $crate::with_servers! {
            $crate::on_database! { postgres, Postgres, $($body)* }
            $crate::on_database! { mysql, MySql, $($body)* }
        }
    };
}

/// Like [`on_each_database_tiered`](crate::on_each_database_tiered), without SQLite.
#[macro_export]
macro_rules! on_each_server_tiered {
    ($($body:tt)*) => {
        $crate::with_servers! {
            $crate::on_database! { postgres, Postgres, $($body)* }
            $crate::on_database! { slow_mysql as mysql, MySql, $($body)* }
        }
    };
}

/// Expands to its items, because the feature `servers` is on.
#[cfg(feature = "servers")]
#[macro_export]
macro_rules! with_servers {
    ($($body:tt)*) => { $($body)* };
}

/// Expands to nothing, because the feature `servers` is off.
#[cfg(not(feature = "servers"))]
#[macro_export]
macro_rules! with_servers {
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
