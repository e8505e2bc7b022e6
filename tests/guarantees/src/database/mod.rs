//! A separate database for each test.

mod each;
mod mysql;
mod operations;
mod postgres;
mod sandbox;
mod sqlite;

pub use mysql::mysql_pool;
pub use operations::{TestDatabase, with_placeholders, workers};
pub use sandbox::{DROP_INBOX_TABLES, Sandbox};
pub use sqlite::sqlite_pool;
