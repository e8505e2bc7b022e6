//! Where each consumer stands in its logs and schedules. Other versions read these records too, so fields are only added.

use std::collections::BTreeMap;
use std::time::SystemTime;

use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

use super::reports::to_json;
use crate::db::driver::dialect::Dialect;
use crate::db::driver::lock::lock;
use crate::db::driver::query::Query;
use crate::db::driver::rows::rows;

/// One consumer's record for one source.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Marks {
    pub(crate) partitions: BTreeMap<String, LogMark>,
    /// By their expression and time zone.
    pub(crate) schedules: BTreeMap<String, ScheduleMark>,
    /// The ticks that were too old to send when the schedule last resumed after any.
    pub(crate) skipped: Option<SkippedTicks>,
    /// Set by an operator. The next check takes the broker's positions as they are.
    pub(crate) is_accepted: bool,
    #[serde(flatten)]
    unknown: Map<String, Value>,
}

/// A consumer's way through one partition.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct LogMark {
    /// Where it began, unless it had already run before that was recorded.
    pub(crate) first: Option<Offset>,
    /// The source's position at the time `at`. This database has everything that was acknowledged below it.
    pub(crate) reached: Offset,
    pub(crate) at: SystemTime,
    /// Whether the database was found to lack later messages, which the broker may delete before an operator acts.
    pub(crate) is_behind: bool,
}

/// The time during which one form of a schedule has run.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ScheduleMark {
    /// It has no ticks up to this time.
    pub(crate) since: SystemTime,
    pub(crate) seen_at: SystemTime,
}

/// A period whose ticks had no claims at the time `seen_at`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct SkippedTicks {
    pub(crate) after: SystemTime,
    pub(crate) until: SystemTime,
    pub(crate) seen_at: SystemTime,
}

/// It is stored as text, because JSON has no numbers of this size.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub(crate) struct Offset(pub(crate) u128);

impl TryFrom<String> for Offset {
    type Error = std::num::ParseIntError;

    fn try_from(text: String) -> Result<Self, Self::Error> {
        text.parse().map(Self)
    }
}

impl From<Offset> for String {
    fn from(offset: Offset) -> Self {
        offset.0.to_string()
    }
}

rows! {
    /// The positions table on one connection.
    MarkRows, positions
}

impl<Db: Dialect> MarkRows<'_, Db> {
    /// Returns the record of each consumer of a source. One that cannot be read has no facts.
    pub(crate) async fn of(&mut self, source: &str) -> sqlx::Result<BTreeMap<String, Marks>> {
        let select = format!(
            "SELECT consumer_name, record FROM {} WHERE source = $1",
            self.table
        );
        let mut all = BTreeMap::new();
        for row in Query::<Db>::new(select).id(source).all(self.conn).await? {
            let marks = serde_json::from_slice(&row.bytes(1)?);
            all.insert(row.text(0)?, marks.unwrap_or_default());
        }
        Ok(all)
    }

    /// Like [`of`](Self::of), and keeps the records from changing until the transaction ends.
    pub(crate) async fn locked(&mut self, source: &str) -> sqlx::Result<BTreeMap<String, Marks>> {
        lock::<Db>(self.conn, self.statements, "positions").await?;
        self.of(source).await
    }

    /// Makes a consumer's schedule begin anew at its next start, as if it had another form until now.
    #[cfg(feature = "admin")]
    pub(crate) async fn end_schedules(
        &mut self,
        source: &str,
        consumer: &str,
        now: SystemTime,
    ) -> sqlx::Result<()> {
        let found = self.locked(source).await?.remove(consumer);
        let Some(mut marks) = found.filter(|it| !it.schedules.is_empty()) else {
            return Ok(());
        };
        marks.schedules = [(
            "retired".to_owned(),
            ScheduleMark {
                since: now,
                seen_at: now,
            },
        )]
        .into();
        self.put(source, consumer, &marks).await
    }

    pub(crate) async fn put(
        &mut self,
        source: &str,
        consumer: &str,
        marks: &Marks,
    ) -> sqlx::Result<()> {
        let changes = [("record", "excluded.record")];
        let upsert = Query::<Db>::new(format!(
            "INSERT INTO {} (source, consumer_name, record) VALUES ($1, $2, $3) {}",
            self.table,
            Db::on_conflict(self.table, "source, consumer_name", &changes, "TRUE"),
        ));
        let json = to_json(marks)?;
        let upsert = upsert.id(source).id(consumer).text(&*json);
        upsert.execute(self.conn).await.map(drop)
    }
}
