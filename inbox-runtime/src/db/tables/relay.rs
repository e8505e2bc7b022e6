//! The outbox's record, which its relays write: its broker, its retention and its standbys.

use std::time::Duration;

use super::standbys::{RecordedStandbys, Standbys};
use crate::db::driver::dialect::Dialect;
use crate::db::driver::query::{Query, all_rows, run};
use crate::db::driver::rows::rows;
use crate::db::values::owner::Owner;

/// The only row of the relay table. It is empty until the first relay starts.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct RelayRow {
    /// The accepted names of the broker.
    pub(crate) brokers: Vec<String>,
    /// How long sent messages are kept.
    pub(crate) retention: Option<Duration>,
    /// The standbys that any relay has required since the last reset.
    pub(crate) standbys: Standbys,
}

rows! {
    /// The relay table on one connection.
    RelayRows
}

impl<Db: Dialect> RelayRows<'_, Db> {
    pub(crate) async fn get(&mut self) -> sqlx::Result<RelayRow> {
        let select = Query::<Db>::new(format!(
            "SELECT brokers, sent_retention_secs, standbys FROM {} WHERE id = 1",
            self.tables.relay
        ));
        let Some(row) = select.uncached().optional(self.conn).await? else {
            return Ok(RelayRow::default());
        };
        let brokers = row.optional_text("brokers")?;
        Ok(RelayRow {
            brokers: serde_json::from_str(brokers.as_deref().unwrap_or("[]"))
                .map_err(|error| sqlx::Error::Decode(error.into()))?,
            retention: row.optional_seconds("sent_retention_secs")?,
            standbys: Standbys::read(&row, "standbys")?.unwrap_or_default(),
        })
    }

    /// Locks or creates the row, and applies `change` to it.
    pub(crate) async fn update<T>(
        &mut self,
        change: impl FnOnce(&mut RelayRow) -> T,
    ) -> sqlx::Result<T> {
        let table = &self.tables.relay;
        let or_lock = Db::on_conflict(table, "id", &[("id", "excluded.id")], "TRUE");
        run::<Db>(
            self.conn,
            format!("INSERT INTO {table} (id) VALUES (1) {or_lock}"),
        )
        .await?;
        let mut row = self.get().await?;
        let result = change(&mut row);
        let brokers = serde_json::Value::from(row.brokers).to_string();
        let standbys = (row.standbys != Standbys::default()).then(|| row.standbys.to_json());
        Query::<Db>::new(format!(
            "UPDATE {table} SET brokers = $1, sent_retention_secs = $2, standbys = $3 WHERE id = 1"
        ))
        .text(&*brokers)
        .seconds(row.retention)
        .text(standbys.as_deref())
        .uncached()
        .execute(self.conn)
        .await?;
        Ok(result)
    }

    /// Clears the retention, so that the running relays record theirs.
    pub(crate) async fn reset_retention(&mut self) -> sqlx::Result<()> {
        let update = format!(
            "UPDATE {} SET sent_retention_secs = NULL, retention_reset_at = {} WHERE id = 1",
            self.tables.relay,
            Db::CURRENT_TIME,
        );
        run::<Db>(self.conn, update).await
    }

    /// Clears the standbys, so that the running relays record theirs.
    pub(crate) async fn reset_standbys(&mut self) -> sqlx::Result<()> {
        let update = format!(
            "UPDATE {} SET standbys = NULL WHERE id = 1",
            self.tables.relay
        );
        run::<Db>(self.conn, update).await
    }

    /// Returns the standbys that a relay waits for: those of the outbox and of all consumers.
    pub(crate) async fn standbys(&mut self) -> sqlx::Result<RecordedStandbys> {
        // A relay's transaction disables sequential scans. The order gives the planner an index to use instead.
        let select = format!(
            "SELECT * FROM (SELECT consumer_name, standbys FROM {} WHERE standbys IS NOT NULL \
                 ORDER BY consumer_name) AS of_consumers \
             UNION ALL SELECT NULL, standbys FROM {} WHERE id = 1",
            self.tables.consumers, self.tables.relay,
        );
        let mut all = RecordedStandbys::new();
        for row in all_rows::<Db>(self.conn, select).await? {
            if let Some(standbys) = Standbys::read(&row, "standbys")? {
                let consumer = row.optional_text("consumer_name")?;
                all.insert(consumer.map_or(Owner::Outbox, Owner::Consumer), standbys);
            }
        }
        Ok(all)
    }
}
