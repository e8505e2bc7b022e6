//! Monitoring reports: JSON documents that are keyed by a kind and a name.

use std::time::{Duration, SystemTime};

use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::db::driver::dialect::{Dialect, as_micros};
use crate::db::driver::query::{Query, changed};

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

/// The reports table on one connection. Its methods need no transaction.
pub(crate) struct ReportRows<'c, Db: Dialect> {
    conn: &'c mut Db::Connection,
    table: &'c str,
}

impl<'c, Db: Dialect> ReportRows<'c, Db> {
    pub(crate) fn new(conn: &'c mut Db::Connection, statements: &'c Db::Statements) -> Self {
        let table = &Db::table_names(statements).reports;
        Self { conn, table }
    }

    /// Writes a report, replacing any with the same name.
    pub(crate) async fn put<R: Report + Sync>(
        &mut self,
        name: &str,
        report: &R,
        lifetime: Duration,
    ) -> sqlx::Result<()> {
        let json =
            serde_json::to_string(report).map_err(|error| sqlx::Error::Encode(error.into()))?;
        self.upsert(R::KIND, name, &json, lifetime, "TRUE").await
    }

    /// Returns `true` to exactly one caller when a report is missing or expired. That caller must renew it.
    pub(crate) async fn take_turn<R: Report>(
        &mut self,
        name: &str,
        time: Duration,
    ) -> sqlx::Result<bool> {
        self.upsert(R::KIND, name, "null", Duration::ZERO, "FALSE")
            .await?;
        // A `written_at` far in the future means that the clock was set back.
        let update = Query::<Db>::new(format!(
            "UPDATE {} SET written_at = {now}, expires_at = {} \
             WHERE kind = $1 AND name = $2 AND (expires_at <= {now} OR written_at > {})",
            self.table,
            Db::now_plus("$3"),
            Db::now_plus("60000000"),
            now = Db::CURRENT_TIME,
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
        let mut all = Vec::new();
        for row in select.id(R::KIND).all(self.conn).await? {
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
