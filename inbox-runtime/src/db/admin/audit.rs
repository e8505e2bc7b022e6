//! The audit log: one row for each change made through `Admin`.
//!
//! The row of a rerun also records the rerun's position; see `rerun.rs`.

use std::time::{Duration, SystemTime};

use crate::db::driver::dialect::{Dialect, as_micros};
use crate::db::driver::query::{Query, Row, one_row};
use crate::db::driver::rows::rows;
use crate::db::driver::time::microseconds;
use crate::db::tables::filter::Filter;

/// How long entries are kept. Those of reruns are kept until they are deleted by hand.
const RETENTION: Duration = Duration::from_hours(90 * 24);

/// More entries than can begin in one tick of the database's clock.
const MAX_SIMULTANEOUS: u32 = 50;

/// An entry of the audit log, which records each change that an operator makes.
///
/// # Examples
///
/// ```
/// # fn example(entry: inbox_runtime::admin::AuditEntry) {
/// println!("{}: {}", entry.by, entry.action);
/// # }
/// ```
#[derive(Debug, Clone, PartialEq, Eq, serde::Serialize)]
#[non_exhaustive]
pub struct AuditEntry {
    /// The operator who made the change.
    pub by: String,
    /// The requested action, for example `replay dead letter 7 (consumer "billing", message "order-17")`.
    pub action: String,
    /// The result or the error. `None` if the action is still running or was interrupted.
    pub result: Option<String>,
    /// When the action started, by the database's clock.
    #[serde(with = "crate::serde_time")]
    pub started_at: SystemTime,
}

rows! {
    /// The audit table on one connection.
    AuditRows, audit
}

impl<Db: Dialect> AuditRows<'_, Db> {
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

    /// Returns one page of entries, newest first, and the position of the next page. A position is a start time.
    pub(crate) async fn page(
        &mut self,
        filter: &Filter,
    ) -> sqlx::Result<(Vec<AuditEntry>, Option<i64>)> {
        let (size, mut conditions) = (filter.page_size(), filter.period::<Db>("started_at"));
        if let Some(after) = filter.after {
            conditions += &format!(" AND {} < {after}", Db::epoch_microseconds("started_at"));
        }
        let select = filter.query::<Db>("NULL", |matches| {
            format!(
                "SELECT actor, action, result, {} FROM {} WHERE TRUE{matches}{conditions} \
                 ORDER BY started_at DESC LIMIT {}",
                as_micros::<Db>("started_at"),
                self.table,
                size + MAX_SIMULTANEOUS,
            )
        });
        let read = |row: &Row<Db>| {
            Ok(AuditEntry {
                by: row.text("actor")?,
                action: row.text("action")?,
                result: row.optional_text("result")?,
                started_at: row.time("started_at_micros")?,
            })
        };
        let rows = select.all(self.conn).await?;
        let mut entries = rows.iter().map(read).collect::<sqlx::Result<Vec<_>>>()?;
        let last = entries.get(size as usize - 1).map(|it| it.started_at);
        entries.retain(|it| Some(it.started_at) >= last);
        let next = last.filter(|_| entries.len() < rows.len());
        Ok((
            entries,
            next.and_then(|it| microseconds(it).try_into().ok()),
        ))
    }
}
