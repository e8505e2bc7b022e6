//! The audit log: one row for each change made through `Admin`.
//!
//! The row of a replay of stored messages also records the replay's position; see `stored/replay.rs`.

use std::time::{Duration, SystemTime};

use super::dialect::{Dialect, TableNames};
use super::driver::{Query, Row};
use super::time::moment;

/// How long entries are kept. Replays of stored messages are kept until they are deleted by hand.
const RETENTION: Duration = Duration::from_hours(90 * 24);

/// The condition for the two values that [`by_id`] binds.
pub(super) const BY_ID: &str = "audit_id = $1 AND messages_table = $2";

/// A change that an operator made.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct AuditEntry {
    /// Who made the change.
    pub by: String,
    /// What was requested, for example `replay dead letter 7`.
    pub action: String,
    /// The result or the error. `None` if the action is still running or was interrupted.
    pub result: Option<String>,
    /// When the action started, by the database's clock.
    pub started_at: SystemTime,
}

/// The audit table on one connection.
pub(crate) struct AuditRows<'c, Db: Dialect> {
    conn: &'c mut Db::Connection,
    tables: &'c TableNames,
}

impl<'c, Db: Dialect> AuditRows<'c, Db> {
    /// Uses the table on this connection.
    pub(crate) fn new(conn: &'c mut Db::Connection, statements: &'c Db::Statements) -> Self {
        let tables = Db::table_names(statements);
        Self { conn, tables }
    }

    /// Records the start of an action, and deletes expired entries.
    pub(crate) async fn start(&mut self, id: &str, by: &str, action: &str) -> sqlx::Result<()> {
        let audit = &self.tables.audit;
        let delete = Query::<Db>::new(format!(
            "DELETE FROM {audit} WHERE started_at < {} AND replay_filter IS NULL",
            Db::now_plus(&format!("(-{})", RETENTION.as_micros()))
        ));
        delete.execute(self.conn).await?;
        let insert = format!(
            "INSERT INTO {audit} (audit_id, messages_table, actor, action, started_at) VALUES ($1, $2, $3, $4, {})",
            Db::CURRENT_TIME
        );
        let insert = by_id::<Db>(self.tables, id, insert).text(by).text(action);
        insert.execute(self.conn).await.map(drop)
    }

    /// Records the result of an action.
    pub(crate) async fn finish(&mut self, id: &str, result: &str) -> sqlx::Result<()> {
        let update = format!(
            "UPDATE {} SET result = $3, finished_at = {} WHERE {BY_ID}",
            self.tables.audit,
            Db::CURRENT_TIME
        );
        let update = by_id::<Db>(self.tables, id, update).text(result);
        update.execute(self.conn).await.map(drop)
    }

    /// Returns the latest entries, newest first.
    pub(crate) async fn latest(&mut self, limit: u32) -> sqlx::Result<Vec<AuditEntry>> {
        let select = Query::<Db>::new(format!(
            "SELECT actor, action, result, {} FROM {} WHERE messages_table = $1 ORDER BY started_at DESC LIMIT $2",
            Db::epoch_microseconds("started_at"),
            self.tables.audit,
        ));
        let read = |row: &Row<Db>| {
            Ok(AuditEntry {
                by: row.text(0)?,
                action: row.text(1)?,
                result: row.optional_text(2)?,
                started_at: moment(row.integer(3)?),
            })
        };
        let select = select.id(self.tables.plain.messages_name()).integer(limit);
        select.all(self.conn).await?.iter().map(read).collect()
    }
}

/// Binds the key of an entry. Inboxes with separate tables may share the audit table and use the same ids.
pub(super) fn by_id<'a, Db: Dialect>(
    tables: &'a TableNames,
    id: &'a str,
    text: String,
) -> Query<'a, Db> {
    Query::new(text).id(id).id(tables.plain.messages_name())
}
