//! The SQL dialect of MariaDB and MySQL, and detection of the server's product and version.

use std::fmt;
use std::sync::LazyLock;
use std::time::Duration;

use sha2::{Digest as _, Sha256};
use sqlx::MySql;

use crate::db::driver::begin::MAX_LOCK_WAIT;
use crate::db::driver::dialect::{Dialect, WaitLimit, list};
use crate::db::driver::table_names::TableNames;
use crate::db::driver::templates::{SharedSql, split_name, split_outside_parentheses, templates};

/// The statements on the delivery path.
pub(super) const SQL_FILES: &str = concat!(
    include_str!("../../../sql/mysql/claim.sql"),
    include_str!("../../../sql/mysql/stored.sql"),
);

/// Limits the waits for tables and rows. It keeps the session's own limits in variables, so that one request can also
/// restore them.
pub(super) static LIMIT_WAITS: LazyLock<String> = LazyLock::new(|| {
    format!(
        "SET @inbox_table_wait = @@SESSION.lock_wait_timeout, @inbox_row_wait = @@SESSION.innodb_lock_wait_timeout, \
         SESSION lock_wait_timeout = {limit}, innodb_lock_wait_timeout = {limit}",
        limit = seconds(MAX_LOCK_WAIT)
    )
});

pub(super) const RESTORE_WAITS: &str = "SET SESSION lock_wait_timeout = @inbox_table_wait, \
    innodb_lock_wait_timeout = @inbox_row_wait, @inbox_table_wait = NULL, @inbox_row_wait = NULL";

templates! {
    /// The statements that are specific to MariaDB and MySQL.
    MySqlSql {
        claim, any_dead_letter, head, history, leased_history, claim_watermark, existing, committed_nonce,
        new_dead_letters, new_watermark, count_due,
    }
}

/// The table names, statements and server flavor that were resolved at startup.
#[derive(Debug)]
pub(crate) struct Statements {
    pub(super) tables: TableNames,
    pub(super) sql: MySqlSql,
    pub(super) shared_sql: SharedSql,
    pub(super) flavor: Flavor,
    /// `None` if the messages table lacks the index of due messages, or hides it.
    pub(super) due_index_hint: Option<String>,
}

impl Dialect for MySql {
    type Statements = Statements;

    const CURRENT_TIME: &str = "UTC_TIMESTAMP(6)";
    const SERVER_NAME: &str = "@@hostname";
    const PLAIN_ID: &str = "IF(RIGHT(message_id, 1) = X'1F', LEFT(message_id, \
        CHAR_LENGTH(message_id) - CHAR_LENGTH(SUBSTRING_INDEX(message_id, X'1F', -2)) - 1), message_id)";
    const TENANT_OF_ID: &str = "IF(RIGHT(message_id, 1) = X'1F', \
        SUBSTRING_INDEX(SUBSTRING_INDEX(message_id, X'1F', -2), X'1F', 1), NULL)";
    const WITHOUT_SNAPSHOT: &str = "LOCK IN SHARE MODE";
    const UPDATES_FROM_ITSELF: bool = false;
    const LOCKS_WHILE_SCANNING: bool = true;
    const HAS_RETURNING: bool = false;
    const HAS_PARTIAL_INDEXES: bool = false;

    fn address(options: &sqlx::mysql::MySqlConnectOptions, schema: &str) -> String {
        format!("{}:{}/{schema}", options.get_host(), options.get_port())
    }

    fn other_build_tables(own: &TableNames) -> String {
        let name = Self::text_literal(own.plain.name(inbox_core::schema::TableKind::Builds));
        let schema = Self::text_literal(own.plain.schema_name().unwrap_or_default());
        format!(
            "SELECT table_schema, table_name FROM information_schema.tables \
             WHERE table_schema IN (DATABASE(), {schema}) AND RIGHT(table_name, 7) = '_builds' \
             AND NOT (table_schema = {schema} AND table_name = {name})"
        )
    }

    fn table_names(statements: &Statements) -> &TableNames {
        &statements.tables
    }

    fn sql(statements: &Statements) -> &SharedSql {
        &statements.shared_sql
    }

    fn wait_limit(_statements: &Statements) -> WaitLimit {
        WaitLimit {
            set: Some(&LIMIT_WAITS),
            restore: Some(RESTORE_WAITS),
        }
    }

    fn size_of(_statements: &Self::Statements, _table: &str) -> String {
        "SELECT CAST(TABLE_ROWS AS SIGNED) AS row_count, CAST(DATA_LENGTH + INDEX_LENGTH AS SIGNED) AS bytes \
         FROM information_schema.TABLES WHERE TABLE_SCHEMA = $1 AND TABLE_NAME = $2"
            .to_owned()
    }

    fn text_literal(text: &str) -> String {
        binary(text)
    }

    fn exact(text: &str) -> String {
        format!("CAST({text} AS BINARY)")
    }

    fn concat(parts: &[&str]) -> String {
        format!("CONCAT({})", parts.join(", "))
    }

    /// With ORDER BY, or without the hint, both servers may read all pending rows once for each consumer.
    fn due_index_hint(statements: &Statements) -> Option<&str> {
        statements.due_index_hint.as_deref()
    }

    fn now_plus(microseconds: &str) -> String {
        format!("UTC_TIMESTAMP(6) + INTERVAL {microseconds} MICROSECOND")
    }

    fn from_epoch(microseconds: &str) -> String {
        format!("TIMESTAMP '1970-01-01 00:00:00' + INTERVAL {microseconds} MICROSECOND")
    }

    fn epoch_microseconds(time: &str) -> String {
        format!("TIMESTAMPDIFF(MICROSECOND, '1970-01-01', {time})")
    }

    fn delete_by_id(table: &str, ids: &[i64]) -> String {
        let rows = Vec::from_iter(ids.iter().map(|id| format!("SELECT {id} AS wanted_id")));
        delete_by_key(table, "PRIMARY", &["id"], &rows)
    }

    fn on_conflict(table: &str, _key: &str, changes: &[(&str, &str)], condition: &str) -> String {
        let changes = list(changes, |&(column, value)| {
            let mut parts = value.split("excluded.");
            let mut value = parts.next().unwrap_or_default().to_owned();
            for (inserted, rest) in parts.map(split_name) {
                value += &format!("VALUES({inserted}){rest}");
            }
            format!("{table}.{column} = IF({condition}, {value}, {table}.{column})")
        });
        format!("ON DUPLICATE KEY UPDATE {changes}")
    }

    /// Only the condition may have a `WHERE`.
    fn upsert(statement: String) -> String {
        let rewrite = || {
            let (insert, update) = statement.split_once(" ON CONFLICT ")?;
            let (table, _) = insert.strip_prefix("INSERT INTO ")?.split_once(' ')?;
            let (key, update) = update.split_once(" DO UPDATE SET ")?;
            let (mut rest, condition) = update.rsplit_once(" WHERE ").unwrap_or((update, "TRUE"));
            let mut changes = Vec::new();
            while let Some((column, after)) = rest.split_once(" = ") {
                let value;
                (value, rest) = split_outside_parentheses(after, ',');
                changes.push((column.trim(), value));
            }
            let update = Self::on_conflict(table, key, &changes, condition);
            Some(format!("{insert} {update}"))
        };
        rewrite().unwrap_or(statement)
    }
}

/// The product and version of a server.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Flavor {
    pub(super) is_mariadb: bool,
    version: (u32, u32),
    /// Whether the server can reject a write to a row that changed after the snapshot.
    pub(super) has_snapshot_isolation: bool,
}

impl Flavor {
    pub(super) fn of_version(text: &str) -> Self {
        let is_mariadb = text.contains("MariaDB");
        // Behind some proxies, MariaDB's version has this prefix.
        let text = text
            .strip_prefix("5.5.5-")
            .filter(|_| is_mariadb)
            .unwrap_or(text);
        let mut numbers = text
            .split(|c: char| !c.is_ascii_digit())
            .map(|number| number.parse().unwrap_or(0));
        Self {
            is_mariadb,
            version: (numbers.next().unwrap_or(0), numbers.next().unwrap_or(0)),
            has_snapshot_isolation: false,
        }
    }

    pub(super) fn is_supported(self) -> bool {
        self.version >= if self.is_mariadb { (10, 6) } else { (8, 0) }
    }

    /// Returns the table that lists sessions. On MySQL 9, reading the older table fails while any running statement
    /// contains invalid UTF-8.
    pub(super) fn process_list(self) -> &'static str {
        if self.is_mariadb || self.version <= (8, 0) {
            "information_schema.PROCESSLIST"
        } else {
            "performance_schema.processlist"
        }
    }

    /// Returns the settings that limit an idle transaction and a statement, each with its units per second. On MySQL,
    /// the first also applies between transactions, and the second only to SELECT.
    pub(super) const fn limits(self) -> [(&'static str, u64); 2] {
        if self.is_mariadb {
            [("idle_transaction_timeout", 1), ("max_statement_time", 1)]
        } else {
            [("wait_timeout", 1), ("max_execution_time", 1000)]
        }
    }

    /// Returns the settings for the isolation level and the access mode.
    pub(super) fn transaction_settings(self) -> [&'static str; 2] {
        if self.is_mariadb && self.version < (11, 1) {
            ["tx_isolation", "tx_read_only"]
        } else {
            ["transaction_isolation", "transaction_read_only"]
        }
    }
}

impl fmt::Display for Flavor {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let product = if self.is_mariadb { "MariaDB" } else { "MySQL" };
        write!(f, "{product} {}.{}", self.version.0, self.version.1)
    }
}

/// Returns a DELETE that looks up each row in one of the unique `indexes`, and therefore waits for no other row.
///
/// Each of the `rows` is a SELECT of literals, with a `wanted_COLUMN` for each column of the `key`. Both the join and
/// the hint are needed. Otherwise, the server scans a small table, and waits for each row of an open transaction.
pub(super) fn delete_by_key(table: &str, indexes: &str, key: &[&str], rows: &[String]) -> String {
    let is_equal = |column| format!("{column} = wanted.wanted_{column}");
    // There is none if an administrator has hidden the key.
    let hint = match indexes {
        "" => String::new(),
        _ => format!("FORCE INDEX ({indexes})"),
    };
    format!(
        "DELETE {table} FROM ({}) AS wanted STRAIGHT_JOIN {table} {hint} ON {}",
        rows.join(" UNION ALL "),
        Vec::from_iter(key.iter().map(is_equal)).join(" AND "),
    )
}

/// Formats bytes as a hex literal.
pub(super) fn binary(bytes: impl AsRef<[u8]>) -> String {
    MySql::bytes_literal(bytes.as_ref())
}

/// Formats a setting's value as a string literal.
pub(super) fn literal(text: &str) -> String {
    format!("'{}'", text.replace('\\', "\\\\").replace('\'', "''"))
}

/// Rounds up to whole seconds, and to at least one. The server takes no fractions, and zero has a special meaning.
pub(super) fn seconds(duration: Duration) -> u64 {
    let whole = duration.as_secs() + u64::from(duration.subsec_nanos() > 0);
    whole.clamp(1, 1_073_741_824)
}

/// Returns the name of a lock for work on a table. It is hashed, because lock names are limited to 64 characters.
pub(super) fn lock_name(work: &str, table: &str) -> String {
    format!("inbox_{work}_{}", hex::encode(&Sha256::digest(table)[..16]))
}

#[cfg(test)]
mod tests {
    use inbox_core::__internal::Backend as _;

    use super::*;

    #[test]
    fn the_version_string_identifies_the_product() {
        let mariadb = Flavor::of_version("10.11.19-MariaDB-0+deb12u1");
        assert_eq!(mariadb.to_string(), "MariaDB 10.11");
        assert!(mariadb.is_supported());
        assert!(!Flavor::of_version("5.5.5-10.5.8-MariaDB").is_supported());
        assert!(Flavor::of_version("8.0.36-28").is_supported());
        assert!(!Flavor::of_version("5.7.44-log").is_supported());
    }

    #[test]
    fn a_shared_upsert_checks_its_condition_for_each_column() {
        let shared = "INSERT INTO t (a, b) VALUES ($1, $2) ON CONFLICT (a) DO UPDATE SET \
            b = f(excluded.b, t.b = 1), c = excluded.a + excluded.b WHERE t.c IN (1, 2)";
        assert_eq!(
            MySql::upsert(shared.to_owned()),
            "INSERT INTO t (a, b) VALUES ($1, $2) ON DUPLICATE KEY UPDATE \
             t.b = IF(t.c IN (1, 2), f(VALUES(b), t.b = 1), t.b), \
             t.c = IF(t.c IN (1, 2), VALUES(a) + VALUES(b), t.c)"
        );
    }

    #[test]
    fn times_are_rounded_up_to_whole_seconds() {
        assert_eq!(seconds(Duration::ZERO), 1);
        assert_eq!(seconds(Duration::from_millis(300)), 1);
        assert_eq!(seconds(Duration::from_millis(5001)), 6);
    }

    #[test]
    fn settings_are_written_so_that_any_value_survives() {
        assert_eq!(literal(r"a'b\c"), r"'a''b\\c'");
        assert_eq!(MySql::quoted("In `Box`"), "`In ``Box```");
    }
}
