//! SQLite's SQL dialect. Times are ISO 8601 strings with milliseconds.
//!
//! A time that was edited manually may have another format, which sorts differently. String comparison therefore only
//! finds candidates in an index, and the parsed time decides.

use std::time::Duration;

use sqlx::Sqlite;

use crate::db::driver::dialect::Dialect;
use crate::db::driver::table_names::TableNames;
use crate::db::driver::templates::{SharedSql, templates};

/// The statements on the delivery path.
pub(super) const SQL_FILES: &str = concat!(
    include_str!("../../../sql/sqlite/claim.sql"),
    include_str!("../../../sql/sqlite/scans.sql"),
);

templates! {
    /// The statements that are specific to SQLite.
    SqliteSql {
        claim, any_dead_letter, history, head, existing, committed_nonce,
    }
}

/// The table names, the statements, and how long a worker waits for the write lock.
#[derive(Debug)]
pub(crate) struct Statements {
    pub(super) tables: TableNames,
    pub(super) sql: SqliteSql,
    pub(super) shared_sql: SharedSql,
    pub(super) claim_timeout: Duration,
    /// The pool's `PRAGMA synchronous`.
    pub(super) synchronous: i64,
    /// The level at which the inbox commits, because acks and calls rest on its commits.
    pub(super) durable: i64,
}

impl Dialect for Sqlite {
    type Statements = Statements;

    const CURRENT_TIME: &str = "strftime('%Y-%m-%dT%H:%M:%fZ', 'now')";
    // SQLite cannot search from the end. Trimming every character except the separator removes the tenant.
    const PLAIN_ID: &str = "iif(substr(message_id, -1) = char(31), \
        rtrim(rtrim(rtrim(message_id, char(31)), replace(message_id, char(31), '')), char(31)), message_id)";
    const TENANT_OF_ID: &str = "iif(substr(message_id, -1) = char(31), trim(substr(message_id, \
        length(rtrim(rtrim(message_id, char(31)), replace(message_id, char(31), '')))), char(31)), NULL)";
    const GREATEST: &str = "max";
    // BEGIN IMMEDIATE has locked the whole file.
    const FOR_UPDATE: &str = "";
    const SKIP_LOCKED: &str = "";

    fn address(options: &sqlx::sqlite::SqliteConnectOptions, _schema: &str) -> String {
        let file = options.get_filename();
        let absolute = std::path::absolute(file);
        absolute.as_deref().unwrap_or(file).display().to_string()
    }

    fn other_build_tables(own: &TableNames) -> String {
        let name = Self::text_literal(own.plain.name(inbox_core::schema::TableKind::Builds));
        format!(
            "SELECT 'main', name FROM main.sqlite_master \
             WHERE type = 'table' AND name GLOB '*_builds' AND name <> {name} COLLATE NOCASE"
        )
    }

    fn table_names(statements: &Statements) -> &TableNames {
        &statements.tables
    }

    fn sql(statements: &Statements) -> &SharedSql {
        &statements.shared_sql
    }

    /// SQLite keeps no estimate, so this reads the first pages of each b-tree, and multiplies the mean number of
    /// children at each level to get the number of leaves. That is exact for a tree that is read completely.
    fn size_of(_statements: &Self::Statements, _table: &str) -> String {
        const PAGES: u32 = 200;
        // A page's path is `/` for the root, and four characters longer at each level.
        let children = [1, 5, 9, 13, 17].map(|length| {
            format!("COALESCE(avg(ncell + 1) FILTER (WHERE pagetype = 'internal' AND length(path) = {length}), 1)")
        });
        let total = |column: &str| {
            format!(
                "(SELECT CAST(round(sum({column}) * {} / max(sum(pagetype = 'leaf'), 1)) AS INTEGER) \
                 FROM (SELECT * FROM dbstat($1) WHERE dbstat.name = part.name LIMIT {PAGES}))",
                children.join(" * ")
            )
        };
        format!(
            "SELECT sum(CASE WHEN type = 'table' THEN {} END) AS row_count, sum({}) AS bytes \
             FROM sqlite_schema AS part WHERE tbl_name = $2",
            total("ncell"),
            total("pgsize"),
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
        format!("CAST(round(unixepoch({time}, 'auto', 'subsec') * 1e3) AS INTEGER) * 1000")
    }
}
