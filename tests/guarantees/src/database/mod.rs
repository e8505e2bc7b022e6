//! A separate database for each test.

mod each;
mod mysql;
mod postgres;
mod sandbox;
mod sqlite;

pub use mysql::mysql_pool;
pub use sandbox::{DROP_INBOX_TABLES, Sandbox, TestDatabase, with_placeholders, workers};
pub use sqlite::sqlite_pool;
