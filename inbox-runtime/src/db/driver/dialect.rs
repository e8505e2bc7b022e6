//! The differences in SQL syntax between the databases.

use std::fmt;
use std::sync::Arc;
use std::time::SystemTime;

use super::query::Driver;
use super::table_names::TableNames;
use super::templates::{SharedSql, Syntax};
use super::time::microseconds;

/// The statements that make the server end a wait for a lock after [`MAX_LOCK_WAIT`](super::begin::MAX_LOCK_WAIT).
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct WaitLimit {
    pub(crate) set: Option<&'static str>,
    /// `None` if the limit ends with the transaction.
    pub(crate) restore: Option<&'static str>,
}

/// A database's syntax for the SQL that all databases share.
pub(crate) trait Dialect: Driver + inbox_core::handler::Database {
    /// The table names, settings and statements that were resolved at startup.
    type Statements: fmt::Debug + Send + Sync + 'static;

    /// The time at which the statement started, in UTC. It is never the start of the transaction.
    const CURRENT_TIME: &str;

    /// An expression for the `message_id` column without its tenant.
    const PLAIN_ID: &str;

    /// An expression for the tenant in the `message_id` column, which is NULL if there is none.
    const TENANT_OF_ID: &str;

    /// Begins a transaction outside a worker's session.
    const BEGIN: &str = "BEGIN";

    /// The clause that makes an id column sort by its bytes.
    const BYTE_ORDER: &str = "";

    /// The statements that force index scans for the rest of a transaction, regardless of statistics.
    const BY_INDEX: &[&str] = &[];

    /// Whether a cached statement keeps its plan, so that one made for a small table becomes slow as the table grows.
    const KEEPS_PLANS: bool = false;

    /// The function that returns its largest argument.
    const GREATEST: &str = "GREATEST";

    /// The clause that locks the rows of a SELECT.
    const FOR_UPDATE: &str = "FOR UPDATE";

    /// Like `FOR_UPDATE`, but skips locked rows.
    const SKIP_LOCKED: &str = "FOR UPDATE SKIP LOCKED";

    /// The clause that keeps a SELECT of an existing row from taking the snapshot that a handler would inherit.
    const WITHOUT_SNAPSHOT: &str = "";

    /// Whether an UPDATE can select from its own table.
    const UPDATES_FROM_ITSELF: bool = true;

    /// Whether a statement that locks several rows by their keys may scan a small table, and wait for other rows.
    const LOCKS_WHILE_SCANNING: bool = false;

    /// Whether a subquery in FROM can refer to the tables before it.
    const HAS_LATERAL: bool = false;

    /// Whether an index can cover only some rows. If not, it begins with the column that would select them.
    const HAS_PARTIAL_INDEXES: bool = true;

    /// Whether an INSERT can have RETURNING.
    const HAS_RETURNING: bool = true;

    /// Whether the database has the table of partitioned claims.
    const HAS_PARTITIONS: bool = false;

    /// Whether sessions have a mode for transaction poolers, in which nothing outlives a transaction.
    const HAS_POOLER_MODE: bool = false;

    /// An expression for the server's own name or address, which a tunnel or a proxy does not change. It may be NULL.
    const SERVER_NAME: &str = "NULL";

    /// Describes where a client finds `schema`. Operators see the result, so it has no credentials.
    fn address(options: &<Self::Connection as sqlx::Connection>::Options, schema: &str) -> String;

    fn table_names(statements: &Self::Statements) -> &TableNames;

    /// Selects the schema and name of each other table in this database that may be an inbox's table of builds, and
    /// that this role can read.
    fn other_build_tables(own: &TableNames) -> String;

    /// Returns the statements on the delivery path that every database has.
    fn sql(statements: &Self::Statements) -> &SharedSql;

    /// Returns `true` if a pooler may give each transaction a different server session.
    fn is_behind_pooler(_statements: &Self::Statements) -> bool {
        false
    }

    /// Returns the statements from the startup, or those that have replaced them because a pooler has appeared.
    fn in_force(statements: &Arc<Self::Statements>) -> &Arc<Self::Statements> {
        statements
    }

    /// Fails like an outage while the pool cannot work with the statements that are [in force](Self::in_force).
    fn check_connection(
        _conn: &mut Self::Connection,
        _statements: &Self::Statements,
    ) -> impl Future<Output = sqlx::Result<()>> + Send {
        std::future::ready(Ok(()))
    }

    /// Returns the limit on waits outside a worker's session. A database without a server needs none.
    fn wait_limit(_statements: &Self::Statements) -> WaitLimit {
        WaitLimit::default()
    }

    /// Returns a literal to compare with a text column.
    fn text_literal(text: &str) -> String;

    /// Returns a literal for a binary column.
    #[must_use]
    fn bytes_literal(bytes: &[u8]) -> String {
        format!("X'{}'", hex::encode(bytes))
    }

    /// Returns a text expression in a form for which `=` does not ignore trailing spaces.
    #[must_use]
    fn exact(text: &str) -> String {
        text.to_owned()
    }

    /// Returns an expression that joins texts, and is NULL if any of them is.
    #[must_use]
    fn concat(parts: &[&str]) -> String {
        format!("({})", parts.join(" || "))
    }

    /// Returns the hint that makes a correlated subquery read the index of due messages, if the server needs one. The
    /// subquery must then rely on the order of that index, and cannot start in the middle of a consumer's rows.
    fn due_index_hint(_statements: &Self::Statements) -> Option<&str> {
        None
    }

    /// Returns an expression for the current time plus `microseconds`.
    fn now_plus(microseconds: &str) -> String;

    /// Returns an expression for the time that is `microseconds` after 1970.
    fn from_epoch(microseconds: &str) -> String;

    /// Returns an expression that converts `time` to microseconds since 1970.
    fn epoch_microseconds(time: &str) -> String;

    /// Returns a SELECT of the estimated `row_count` and `bytes`, with indexes, of the table `$2` in the schema `$1`.
    fn size_of(statements: &Self::Statements, table: &str) -> String;

    /// Returns a statement that follows the creation of the tables, and revokes privileges that must not be defaults.
    #[must_use]
    fn close_new_tables(
        _tables: &inbox_core::schema::Tables,
        _new: &[inbox_core::schema::TableKind],
    ) -> Option<String> {
        None
    }

    /// Returns the statements that drop whatever the migration has created besides the tables.
    #[must_use]
    fn drop_other_objects(_tables: &inbox_core::schema::Tables) -> Vec<String> {
        Vec::new()
    }

    /// Returns a DELETE of the rows with these `ids`, which waits for no other row. There must be at least one.
    #[must_use]
    fn delete_by_id(table: &str, ids: &[i64]) -> String {
        format!("DELETE FROM {table} WHERE {}", has_id(ids.iter().copied()))
    }

    /// Returns the condition that the time in `column` is not after `time`.
    #[must_use]
    fn is_reached(column: &str, time: &str) -> String {
        format!("{column} <= {time}")
    }

    /// Returns the upsert clause that applies `changes` to the row with the same `key`, if that row meets `condition`.
    ///
    /// A change is a column and its value, where `excluded.COLUMN` is the value from the INSERT. MySQL applies changes
    /// in order, and checks `condition` for each, so a change that can make it false must come last.
    #[must_use]
    fn on_conflict(_table: &str, key: &str, changes: &[(&str, &str)], condition: &str) -> String {
        let changes = list(changes, |(column, value)| format!("{column} = {value}"));
        format!("ON CONFLICT ({key}) DO UPDATE SET {changes} WHERE {condition}")
    }

    /// Rewrites the `ON CONFLICT` of a shared statement, if the database has another syntax.
    #[must_use]
    fn upsert(statement: String) -> String {
        statement
    }
}

/// Returns the syntax that `sql/README.md` describes.
pub(in crate::db) fn syntax<Db: Dialect>() -> Syntax {
    let function = |name: &str, arguments: &str| {
        Some(match name {
            "now" => Db::CURRENT_TIME.to_owned(),
            "now_plus" => Db::now_plus(arguments),
            "from_epoch" => Db::from_epoch(arguments),
            "to_epoch" => Db::epoch_microseconds(arguments),
            "age" => age::<Db>(arguments),
            "is_reached" => Db::is_reached(arguments, Db::CURRENT_TIME),
            "greatest" => format!("{}({arguments})", Db::GREATEST),
            "skip_locked" => Db::SKIP_LOCKED.to_owned(),
            _ => return None,
        })
    };
    let upsert = Db::upsert;
    Syntax { function, upsert }
}

/// Precedes a query with [`Dialect::BY_INDEX`]. Statements that are sent together share a transaction.
pub(in crate::db) fn by_index<Db: Dialect>(select: &str) -> String {
    [Db::BY_INDEX, &[select]].concat().join("; ")
}

/// Returns the statements that apply `statement` to the rows with these `keys`, each of which is a condition. They wait
/// for no other row, and can share a round trip.
pub(in crate::db) fn for_keys<Db: Dialect>(
    keys: impl IntoIterator<Item = String>,
    statement: impl Fn(&str) -> String,
) -> Vec<String> {
    // SQLite limits the depth of an expression to 1,000.
    let size = if Db::LOCKS_WHILE_SCANNING { 1 } else { 250 };
    let keys = Vec::from_iter(keys);
    let any_of = |keys: &[String]| statement(&format!("({})", keys.join(" OR ")));
    keys.chunks(size).map(any_of).collect()
}

pub(in crate::db) fn has_id(ids: impl IntoIterator<Item = i64>) -> String {
    format!("id IN ({})", id_list(ids))
}

/// Adds a `condition` to one that names the `rows` of an UPDATE by their key, and keeps the server on that key.
///
/// MariaDB would otherwise use an index of the condition, where it waits for the rows of other open transactions.
pub(in crate::db) fn only_if(rows: &str, condition: &str) -> String {
    format!("{rows} AND CASE WHEN {condition} THEN 1 ELSE 0 END = 1")
}

pub(in crate::db) fn id_list(ids: impl IntoIterator<Item = i64>) -> String {
    list(ids, |id| id.to_string())
}

/// Joins items with commas. SQL has no empty lists, so an empty one becomes `NULL`, which matches nothing.
pub(in crate::db) fn list<T>(
    items: impl IntoIterator<Item = T>,
    write: impl FnMut(T) -> String,
) -> String {
    let items: Vec<_> = items.into_iter().map(write).collect();
    if items.is_empty() {
        "NULL".to_owned()
    } else {
        items.join(", ")
    }
}

/// Returns a subquery that counts up to `limit` rows. `rows` is the SQL that follows FROM.
pub(in crate::db) fn count_up_to(limit: u64, rows: &str) -> String {
    format!("(SELECT count(*) FROM (SELECT 1 AS one FROM {rows} LIMIT {limit}) AS counted)")
}

/// Selects a time column as `{column}_micros`. Under its own name, it would take the column's place in ORDER BY, which
/// could then use no index.
pub(in crate::db) fn as_micros<Db: Dialect>(column: &str) -> String {
    format!("{} AS {column}_micros", Db::epoch_microseconds(column))
}

/// Returns an expression for the microseconds since `time`.
pub(in crate::db) fn age<Db: Dialect>(time: &str) -> String {
    let [now, then] = [Db::CURRENT_TIME, time].map(Db::epoch_microseconds);
    format!("({now}) - ({then})")
}

/// Returns a constant expression for a time, or NULL.
pub(in crate::db) fn time_literal<Db: Dialect>(time: impl Into<Option<SystemTime>>) -> String {
    match time.into() {
        Some(time) => Db::from_epoch(&microseconds(time).to_string()),
        None => "NULL".to_owned(),
    }
}
