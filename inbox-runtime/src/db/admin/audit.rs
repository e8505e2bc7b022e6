//! The audit log: one row for each change made through `Admin`.
//!
//! The row of a rerun also records the rerun's position; see `rerun.rs`.

use std::time::{Duration, SystemTime};

use crate::db::driver::dialect::{Dialect, as_micros};
use crate::db::driver::query::{Query, Row, one_row};

/// How long entries are kept. Those of reruns are kept until they are deleted by hand.
const RETENTION: Duration = Duration::from_hours(90 * 24);

/// An entry of the audit log, which records each change that an operator makes.
///
/// # Examples
///
/// ```
/// # use inbox_runtime::admin::{Admin, AdminError};
/// # async fn example(admin: Admin<sqlx::Postgres>) -> Result<(), AdminError> {
/// for entry in admin.audit_log(20).await? {
///     println!("{}: {}", entry.by, entry.action);
/// }
/// # Ok(())
/// # }
/// ```
#[derive(Debug, Clone, PartialEq, Eq, serde::Serialize)]
#[non_exhaustive]
pub struct AuditEntry {
    /// The operator who made the change.
    pub by: String,
    /// The requested action, for example `replay dead letter 7`.
    pub action: String,
    /// The result or the error. `None` if the action is still running or was interrupted.
    pub result: Option<String>,
    /// When the action started, by the database's clock.
    #[serde(with = "crate::serde_time")]
    pub started_at: SystemTime,
}

/// The audit table on one connection.
pub(crate) struct AuditRows<'c, Db: Dialect> {
    conn: &'c mut Db::Connection,
    table: &'c str,
}

impl<'c, Db: Dialect> AuditRows<'c, Db> {
    pub(crate) fn new(conn: &'c mut Db::Connection, statements: &'c Db::Statements) -> Self {
        let table = &Db::table_names(statements).audit;
        Self { conn, table }
    }

    /// Records the start of an action, and deletes expired entries.
    pub(crate) async fn start(&mut self, id: &str, by: &str, action: &str) -> sqlx::Result<()> {
        let audit = self.table;
        let delete = Query::<Db>::new(format!(
            "DELETE FROM {audit} WHERE started_at < {} AND rerun_filter IS NULL",
            Db::now_plus(&format!("(-{})", RETENTION.as_micros()))
        ));
        delete.execute(self.conn).await?;
        let insert = format!(
            "INSERT INTO {audit} (audit_id, actor, action, started_at) VALUES ($1, $2, $3, {})",
            Db::CURRENT_TIME
        );
        let insert = Query::<Db>::new(insert).id(id).text(by).text(action);
        insert.execute(self.conn).await.map(drop)
    }

    /// Records the result of an action.
    pub(crate) async fn finish(&mut self, id: &str, result: &str) -> sqlx::Result<()> {
        let update = format!(
            "UPDATE {} SET result = $2, finished_at = {} WHERE audit_id = $1",
            self.table,
            Db::CURRENT_TIME
        );
        let update = Query::<Db>::new(update).id(id).text(result);
        update.execute(self.conn).await.map(drop)
    }

    /// Returns when an action last began or ended. It misses the end of one during which many others began.
    pub(crate) async fn last_action_at(&mut self) -> sqlx::Result<Option<SystemTime>> {
        let select = format!(
            "SELECT {} FROM (SELECT started_at, finished_at FROM {} ORDER BY started_at DESC LIMIT 20) AS latest",
            Db::epoch_microseconds("max(COALESCE(finished_at, started_at))"),
            self.table,
        );
        one_row::<Db>(self.conn, select).await?.optional_time(0)
    }

    /// Returns the latest entries, newest first.
    pub(crate) async fn latest(&mut self, limit: u32) -> sqlx::Result<Vec<AuditEntry>> {
        let select = Query::<Db>::new(format!(
            "SELECT actor, action, result, {} FROM {} ORDER BY started_at DESC LIMIT $1",
            as_micros::<Db>("started_at"),
            self.table,
        ));
        let read = |row: &Row<Db>| {
            Ok(AuditEntry {
                by: row.text("actor")?,
                action: row.text("action")?,
                result: row.optional_text("result")?,
                started_at: row.time("started_at_micros")?,
            })
        };
        let select = select.integer(limit);
        select.all(self.conn).await?.iter().map(read).collect()
    }
}
