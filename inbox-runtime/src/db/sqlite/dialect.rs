//! SQLite's SQL dialect. Times are ISO 8601 strings with milliseconds.
//!
//! A time that was edited manually may have another format, which sorts differently. String comparison therefore only
//! finds candidates in an index, and the parsed time decides.

use std::time::Duration;

use sqlx::Sqlite;

use crate::db::driver::dialect::Dialect;
use crate::db::driver::table_names::TableNames;
use crate::db::driver::templates::{RowwiseSql, SharedSql, sql_files, templates};

/// The statements on the delivery path.
pub(super) const SQL_FILES: &str = sql_files!("sqlite");

templates! {
    /// The statements that are specific to SQLite.
    SqliteSql {
        claim, any_dead_letter, history, existing, committed_nonce,
    }
}

/// The table names, the statements, and how long a worker waits for the write lock.
#[derive(Debug)]
pub(crate) struct Statements {
    pub(super) tables: TableNames,
    pub(super) sql: SqliteSql,
    pub(super) shared_sql: SharedSql,
    pub(super) rowwise_sql: RowwiseSql,
    pub(super) claim_timeout: Duration,
    /// The pool's `PRAGMA synchronous`.
    pub(super) synchronous: i64,
}

impl Dialect for Sqlite {
    type Statements = Statements;

    const CURRENT_TIME: &str = "strftime('%Y-%m-%dT%H:%M:%fZ', 'now')";
    // SQLite cannot search from the end. Trimming every character except the separator removes the tenant.
    const PLAIN_ID: &str = "iif(substr(message_id, -1) = char(31), \
        rtrim(rtrim(rtrim(message_id, char(31)), replace(message_id, char(31), '')), char(31)), message_id)";
    const TENANT_OF_ID: &str = "iif(substr(message_id, -1) = char(31), trim(substr(message_id, \
        length(rtrim(rtrim(message_id, char(31)), replace(message_id, char(31), '')))), char(31)), NULL)";
    // BEGIN IMMEDIATE has locked the whole file.
    const FOR_UPDATE: &str = "";
    const SKIP_LOCKED: &str = "";

    fn address(options: &sqlx::sqlite::SqliteConnectOptions, _schema: &str) -> String {
        let file = options.get_filename();
        let absolute = std::path::absolute(file);
        absolute.as_deref().unwrap_or(file).display().to_string()
    }

    fn table_names(statements: &Statements) -> &TableNames {
        &statements.tables
    }

    fn sql(statements: &Statements) -> &SharedSql {
        &statements.shared_sql
    }

    // SQLite keeps no estimate, so this reads the table.
    fn size_of(_statements: &Self::Statements, table: &str) -> String {
        format!(
            "SELECT (SELECT count(*) FROM {table}) AS row_count, \
             sum((SELECT pgsize FROM dbstat($1, TRUE) WHERE dbstat.name = part.name)) AS bytes \
             FROM sqlite_schema AS part WHERE tbl_name = $2"
        )
    }

    fn text_literal(text: &str) -> String {
        format!("'{}'", text.replace('\'', "''"))
    }

    fn now_plus(microseconds: &str) -> String {
        format!(
            "strftime('%Y-%m-%dT%H:%M:%fZ', 'now', printf('%+.3f seconds', {microseconds} / 1e6))"
        )
    }

    fn is_reached(column: &str, time: &str) -> String {
        // A value that is not a valid time counts as reached.
        format!(
            "{column} <= {time} AND (julianday({column}, 'auto') > julianday({time})) IS NOT TRUE"
        )
    }

    fn from_epoch(microseconds: &str) -> String {
        format!("strftime('%Y-%m-%dT%H:%M:%fZ', {microseconds} / 1e6, 'unixepoch')")
    }

    fn epoch_microseconds(time: &str) -> String {
        // Exact, unlike julianday().
        format!(
            "CAST(strftime('%s', {time}, 'auto') AS INTEGER) * 1000000 \
             + CAST(substr(strftime('%f', {time}, 'auto'), 4) AS INTEGER) * 1000"
        )
    }
}
