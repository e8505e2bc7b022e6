//! The messages that sources have missed, as reports that never expire.
//!
//! Each reader has a row for its latest gap, and another for the gap that an operator last cleared. Processes write
//! only the first and operators only the second, so clearing cannot overwrite a new loss.

use std::time::{Duration, SystemTime};

use inbox_core::adapter::Gap;
use indexmap::IndexMap;
use serde::{Deserialize, Serialize};
use sha2::{Digest as _, Sha256};

use super::reports::{Report, ReportRows, Timestamped};
use crate::db::driver::dialect::Dialect;

#[derive(Serialize, Deserialize)]
struct Found {
    /// A hash of the source and the reader, whose names may be too long for the key.
    name: String,
    source: String,
    end: i64,
    description: String,
}

impl Found {
    fn is_same_loss(&self, other: &Self) -> bool {
        self.name == other.name && self.end == other.end
    }
}

impl Report for Found {
    const KIND: &'static str = "gap";
}

#[derive(Serialize, Deserialize)]
struct Cleared(Found);

impl Report for Cleared {
    const KIND: &'static str = "cleared";
}

impl<Db: Dialect> ReportRows<'_, Db> {
    /// Records a gap. Returns `false` if it was already known.
    pub(crate) async fn add_gap(&mut self, source: &str, gap: &Gap) -> sqlx::Result<bool> {
        let found = Found {
            name: hex::encode(Sha256::digest(format!("{source}\0{}", gap.reader))),
            source: source.to_owned(),
            end: gap.end,
            description: gap.description.clone(),
        };
        let known = self.all::<Found>(u32::MAX).await?;
        let is_new = !known.iter().any(|row| row.report.is_same_loss(&found));
        if is_new {
            self.put(&found.name, &found, Duration::ZERO).await?;
        }
        Ok(is_new)
    }

    /// Returns when each source's first open gap was found, and the description of its latest one.
    pub(crate) async fn gap_alerts(
        &mut self,
    ) -> sqlx::Result<IndexMap<String, (SystemTime, String)>> {
        let mut alerts = IndexMap::new();
        // The newest gap comes first.
        for Timestamped { report, written_at } in self.open_gaps().await? {
            let (since, _) = alerts
                .entry(report.source)
                .or_insert((written_at, report.description));
            *since = written_at;
        }
        Ok(alerts)
    }

    /// Clears a source's gaps. Returns `false` if it had none.
    pub(crate) async fn clear_gaps(&mut self, source: &str) -> sqlx::Result<bool> {
        let open = self.open_gaps().await?.into_iter().map(|row| row.report);
        let cleared = Vec::from_iter(open.filter(|gap| gap.source == source).map(Cleared));
        for gap in &cleared {
            self.put(&gap.0.name, gap, Duration::ZERO).await?;
        }
        Ok(!cleared.is_empty())
    }

    async fn open_gaps(&mut self) -> sqlx::Result<Vec<Timestamped<Found>>> {
        let mut found = self.all::<Found>(u32::MAX).await?;
        for cleared in self.all::<Cleared>(u32::MAX).await? {
            found.retain(|row| !row.report.is_same_loss(&cleared.report.0));
        }
        Ok(found)
    }
}
