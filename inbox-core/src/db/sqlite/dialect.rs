//! SQLite's spelling; times are ISO 8601 texts with milliseconds.

use std::time::Duration;

use sqlx::Sqlite;

use crate::db::dialect::{Dialect, TableNames};

/// The tables, and how long a worker waits for the file.
#[derive(Debug)]
pub struct Statements {
    pub(super) tables: TableNames,
    pub(super) claim_timeout: Duration,
}

impl Dialect for Sqlite {
    type Statements = Statements;

    const CURRENT_TIME: &str = "strftime('%Y-%m-%dT%H:%M:%fZ', 'now')";
    const GREATEST: &str = "max";
    // BEGIN IMMEDIATE has locked the whole file.
    const FOR_UPDATE: &str = "";

    fn table_names(statements: &Statements) -> &TableNames {
        &statements.tables
    }

    fn now_plus(microseconds: &str) -> String {
        format!(
            "strftime('%Y-%m-%dT%H:%M:%fZ', 'now', printf('%+.3f seconds', {microseconds} / 1e6))"
        )
    }

    fn epoch_microseconds(time: &str) -> String {
        // Exact, unlike julianday().
        format!(
            "CAST(strftime('%s', {time}) AS INTEGER) * 1000000 \
             + CAST(substr(strftime('%f', {time}), 4) AS INTEGER) * 1000"
        )
    }
}
