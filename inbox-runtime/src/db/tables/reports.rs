//! Monitoring reports: JSON documents that are keyed by a kind and a name.

use std::time::{Duration, SystemTime};

use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::db::driver::dialect::{Dialect, as_micros};
use crate::db::driver::query::{Query, all_rows, changed};
use crate::db::driver::rows::rows;
use crate::db::driver::time::microseconds;

/// A kind of report. Other versions read it too, so only add fields, and give each a default.
pub(crate) trait Report: Serialize + DeserializeOwned {
    /// The value of the `kind` column.
    const KIND: &'static str;
}

#[derive(Debug, Clone)]
pub(crate) struct Timestamped<R> {
    /// The time of the write, by the database's clock.
    pub(crate) written_at: SystemTime,
    pub(crate) report: R,
}

rows! {
    /// The reports table on one connection. Its methods need no transaction.
    ReportRows, reports
}

impl<Db: Dialect> ReportRows<'_, Db> {
    /// Writes a report, replacing any with the same name.
    pub(crate) async fn put<R: Report + Sync>(
        &mut self,
        name: &str,
        report: &R,
        lifetime: Duration,
    ) -> sqlx::Result<()> {
        self.put_if_unchanged(name, report, lifetime, None).await
    }

    /// Like [`put`](Self::put), but does nothing if the row has changed since it was read with this `written_at`.
    pub(crate) async fn put_if_unchanged<R: Report + Sync>(
        &mut self,
        name: &str,
        report: &R,
        lifetime: Duration,
        written_at: Option<SystemTime>,
    ) -> sqlx::Result<()> {
        let json = to_json(report)?;
        let Some(written_at) = written_at else {
            return self.upsert(R::KIND, name, &json, lifetime, "TRUE").await;
        };
        let update = Query::<Db>::new(format!(
            "UPDATE {} SET report = $3, written_at = {}, expires_at = {} WHERE kind = $1 AND name = $2 AND {} = $5",
            self.table,
            Db::CURRENT_TIME,
            Db::now_plus("$4"),
            Db::epoch_microseconds("written_at"),
        ));
        let update = update.id(R::KIND).id(name).text(&*json);
        let update = update
            .integer(lifetime.as_micros())
            .integer(microseconds(written_at));
        update.execute(self.conn).await.map(drop)
    }

    /// Writes a report that never expires, unless it exists. Either way, its row is then locked.
    pub(super) async fn put_if_missing<R: Report + Sync>(
        &mut self,
        name: &str,
        report: &R,
    ) -> sqlx::Result<()> {
        self.upsert(R::KIND, name, &to_json(report)?, Duration::ZERO, "FALSE")
            .await
    }

    /// Returns `true` to exactly one caller when a report is missing or expired. That caller must renew it.
    pub(crate) async fn take_turn<R: Report>(
        &mut self,
        name: &str,
        time: Duration,
    ) -> sqlx::Result<bool> {
        let (table, now) = (self.table, Db::CURRENT_TIME);
        // A `written_at` far in the future means that the clock was set back.
        let is_due = format!(
            "(expires_at <= {now} OR written_at > {})",
            Db::now_plus("60000000")
        );
        // Most callers stop here, without locking the row.
        let select = Query::<Db>::new(format!(
            "SELECT 1 FROM {table} WHERE kind = $1 AND name = $2 AND NOT {is_due}"
        ));
        let select = select.id(R::KIND).id(name);
        if select.optional(self.conn).await?.is_some() {
            return Ok(false);
        }
        self.upsert(R::KIND, name, "null", Duration::ZERO, "FALSE")
            .await?;
        let update = Query::<Db>::new(format!(
            "UPDATE {table} SET written_at = {now}, expires_at = {} WHERE kind = $1 AND name = $2 AND {is_due}",
            Db::now_plus("$3"),
        ));
        let update = update.id(R::KIND).id(name).integer(time.as_micros());
        Ok(update.execute(self.conn).await? > 0)
    }

    /// Returns the reports of one kind, newest first. Skips any that this version cannot parse.
    pub(crate) async fn all<R: Report>(&mut self, limit: u32) -> sqlx::Result<Vec<Timestamped<R>>> {
        let select = Query::<Db>::new(format!(
            "SELECT {}, report FROM {} WHERE kind = $1 ORDER BY written_at DESC, name DESC LIMIT {limit}",
            as_micros::<Db>("written_at"),
            self.table,
        ));
        self.parse(select.id(R::KIND)).await
    }

    /// Returns the newest report of one kind, or the default if there is none.
    pub(crate) async fn latest<R: Report + Default>(&mut self) -> sqlx::Result<R> {
        Ok(self
            .all(1)
            .await?
            .pop()
            .map(|it| it.report)
            .unwrap_or_default())
    }

    /// Returns the report with this name, and the database's time. It is plain text, so a pooler needs no transaction.
    pub(crate) async fn get<R: Report>(
        &mut self,
        name: &str,
    ) -> sqlx::Result<Option<(R, SystemTime)>> {
        let select = format!(
            "SELECT report, {} AS now_micros FROM {} WHERE kind = '{}' AND name = {}",
            Db::epoch_microseconds(Db::CURRENT_TIME),
            self.table,
            R::KIND,
            Db::text_literal(name),
        );
        let Some(row) = all_rows::<Db>(self.conn, select).await?.pop() else {
            return Ok(None);
        };
        let report = serde_json::from_slice(&row.bytes("report")?).ok();
        Ok(report.zip(Some(row.time("now_micros")?)))
    }

    /// Returns the reports whose names are strictly between two others, sorted by name.
    pub(crate) async fn between<R: Report>(
        &mut self,
        after: &str,
        before: &str,
    ) -> sqlx::Result<Vec<Timestamped<R>>> {
        let select = Query::<Db>::new(format!(
            "SELECT {}, report FROM {} WHERE kind = $1 AND name > $2 AND name < $3 ORDER BY name",
            as_micros::<Db>("written_at"),
            self.table,
        ));
        self.parse(select.id(R::KIND).id(after).id(before)).await
    }

    async fn parse<R: Report>(
        &mut self,
        select: Query<'_, Db>,
    ) -> sqlx::Result<Vec<Timestamped<R>>> {
        let rows = select.all(self.conn).await?;
        let mut all = Vec::new();
        for row in rows {
            if let Ok(report) = serde_json::from_slice(&row.bytes("report")?) {
                let written_at = row.time("written_at_micros")?;
                all.push(Timestamped { written_at, report });
            }
        }
        Ok(all)
    }

    /// Deletes the expired reports of these kinds.
    pub(crate) async fn remove_expired(&mut self, kinds: &[&str]) -> sqlx::Result<()> {
        let (table, kinds, now) = (self.table, kinds.join("', '"), Db::CURRENT_TIME);
        let delete =
            format!("DELETE FROM {table} WHERE kind IN ('{kinds}') AND expires_at < {now}");
        changed::<Db>(self.conn, delete).await.map(drop)
    }

    async fn upsert(
        &mut self,
        kind: &str,
        name: &str,
        json: &str,
        lifetime: Duration,
        replaces_if: &str,
    ) -> sqlx::Result<()> {
        let changes = [
            ("report", "excluded.report"),
            ("written_at", "excluded.written_at"),
            ("expires_at", "excluded.expires_at"),
        ];
        let upsert = Query::<Db>::new(format!(
            "INSERT INTO {} (kind, name, report, written_at, expires_at) VALUES ($1, $2, $3, {}, {}) {}",
            self.table,
            Db::CURRENT_TIME,
            Db::now_plus("$4"),
            Db::on_conflict(self.table, "kind, name", &changes, replaces_if),
        ));
        let upsert = upsert
            .id(kind)
            .id(name)
            .text(json)
            .integer(lifetime.as_micros());
        upsert.execute(self.conn).await.map(drop)
    }
}

pub(super) fn to_json(report: &impl Serialize) -> sqlx::Result<String> {
    serde_json::to_string(report).map_err(|error| sqlx::Error::Encode(error.into()))
}
