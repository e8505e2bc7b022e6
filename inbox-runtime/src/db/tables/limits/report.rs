//! Shares a limit without keys with the processes of format 1 and 2, which keep it in `inbox_reports`.
//!
//! They lock that row for each permit. Recording the last permit and the hold there too keeps both versions within one
//! rate, during a deploy and after a rollback.

use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

use crate::db::driver::dialect::Dialect;
use crate::db::driver::query::Row;
use crate::db::tables::reports::to_json;
use crate::db::values::permits::Permits;

/// Its times are microseconds from the row's `written_at`.
#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct LimitReport {
    last_permit: Option<i64>,
    held_until: i64,
    /// The times of their own turns.
    #[serde(flatten)]
    rest: Map<String, Value>,
    /// The time since `written_at`, which must stay as it is for the other fields.
    #[serde(skip)]
    age: i64,
}

impl LimitReport {
    /// Returns a statement that creates the report of a limit, or else locks it.
    pub(super) fn lock<Db: Dialect>(table: &str, limit: &str) -> String {
        format!(
            "INSERT INTO {table} (kind, name, report, written_at, expires_at) \
             VALUES ('rate_limit', {}, '{{}}', {now}, {now}) {}",
            Db::text_literal(limit),
            Db::on_conflict(
                table,
                "kind, name",
                &[("report", "excluded.report")],
                "FALSE"
            ),
            now = Db::CURRENT_TIME,
        )
    }

    pub(super) fn select<Db: Dialect>(table: &str, limit: &str) -> String {
        let written_at = Db::epoch_microseconds("written_at");
        format!(
            "SELECT report, {written_at} FROM {table} WHERE {}",
            by_name::<Db>(limit)
        )
    }

    /// Reads the result of [`select`](Self::select), and adds it to the `permits` as of `now`.
    pub(super) fn read<Db: Dialect>(
        row: &Row<Db>,
        now: i64,
        permits: &mut Permits,
    ) -> sqlx::Result<Self> {
        let mut report: Self = serde_json::from_slice(&row.bytes(0)?).unwrap_or_default();
        report.age = now.saturating_sub(row.integer(1)?).max(0);
        let from_now = |at: i64| at.saturating_sub(report.age);
        permits.include(
            report.last_permit.map(from_now),
            from_now(report.held_until),
        );
        Ok(report)
    }

    /// Returns the statement that records the `permits`, which are as of `now`.
    pub(super) fn update<Db: Dialect>(
        mut self,
        table: &str,
        limit: &str,
        permits: &Permits,
        now: i64,
    ) -> sqlx::Result<String> {
        self.last_permit = permits.last_permit().map(|at| at.saturating_add(self.age));
        self.held_until = permits.held_until().saturating_add(self.age);
        Ok(format!(
            "UPDATE {table} SET report = {}, written_at = {} WHERE {}",
            Db::text_literal(&to_json(&self)?),
            Db::from_epoch(&now.saturating_sub(self.age).to_string()),
            by_name::<Db>(limit),
        ))
    }
}

fn by_name<Db: Dialect>(limit: &str) -> String {
    format!("kind = 'rate_limit' AND name = {}", Db::text_literal(limit))
}
