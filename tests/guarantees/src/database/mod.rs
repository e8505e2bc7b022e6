//! A separate database for each test.

mod each;
#[cfg(feature = "servers")]
mod mysql;
mod operations;
#[cfg(feature = "servers")]
mod postgres;
mod sandbox;
mod sqlite;
#[cfg(feature = "servers")]
mod template;

#[cfg(feature = "servers")]
pub use mysql::mysql_pool;
pub use operations::{TestDatabase, with_placeholders, workers};
pub use sandbox::{DROP_INBOX_TABLES, FORMAT, Sandbox};
pub use sqlite::sqlite_pool;
