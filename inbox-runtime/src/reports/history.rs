//! The history of all consumers, merged across processes.
//!
//! Each process reports its totals since it started. One process at a time adds what is new to the open buckets. The
//! [`Checkpoint`] holds those buckets together with the totals that they include, so nothing is counted twice. A bucket
//! that has ended gets a row of its own, whose size does not depend on the number of processes.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use indexmap::IndexMap;
use serde::{Deserialize, Serialize};

use super::documents::{ProcessReport, Totals, elapsed};
use crate::db::{Report, Timestamped};

#[cfg(test)]
mod tests;

/// The length of a bucket.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub(crate) enum Resolution {
    Seconds,
    Minute,
    Quarter,
}

impl Resolution {
    pub(crate) const fn step(self) -> Duration {
        match self {
            Self::Seconds => Duration::from_secs(10),
            Self::Minute => Duration::from_mins(1),
            Self::Quarter => Duration::from_mins(15),
        }
    }

    pub(crate) const fn retention(self) -> Duration {
        match self {
            Self::Seconds => Duration::from_mins(10),
            Self::Minute => Duration::from_hours(1),
            Self::Quarter => Duration::from_hours(24),
        }
    }

    /// Returns the name of the row for the bucket that contains `time`. Names sort by time.
    pub(crate) fn row_name(self, time: SystemTime) -> String {
        let start = elapsed(UNIX_EPOCH, self.start_of(time));
        format!("{self:?} {:012}", start.as_secs())
    }

    fn start_of(self, time: SystemTime) -> SystemTime {
        let seconds = elapsed(UNIX_EPOCH, time).as_secs();
        UNIX_EPOCH + Duration::from_secs(seconds - seconds % self.step().as_secs())
    }
}

#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct Bucket {
    pub(crate) resolution: Resolution,
    pub(crate) start: SystemTime,
    pub(crate) consumers: IndexMap<String, Point>,
}

impl Report for Bucket {
    const KIND: &'static str = "history";
}

/// One consumer's part of a bucket.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Point {
    pub(crate) totals: Totals,
    /// The time that the merged reports cover. They do not line up with the bucket.
    pub(crate) duration: Duration,
    pub(crate) backlog: Option<u64>,
    pub(crate) starts: u64,
}

#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Checkpoint {
    pub(crate) open: IndexMap<Resolution, Bucket>,
    /// The last merged report of each process that still has a row.
    merged: IndexMap<String, Merged>,
    /// The time of each consumer's last merged report.
    covered_until: IndexMap<String, SystemTime>,
}

impl Report for Checkpoint {
    const KIND: &'static str = "checkpoint";
}

#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
struct Merged {
    uptime: Duration,
    totals: IndexMap<String, Totals>,
}

impl Checkpoint {
    /// Adds what is new in `reports`, which must be sorted newest first. Returns the buckets that have ended.
    pub(crate) fn merge(&mut self, reports: &[Timestamped<ProcessReport>]) -> Vec<Bucket> {
        let (mut earlier, mut ended) = (std::mem::take(&mut self.merged), Vec::new());
        for row @ Timestamped { report, written_at } in reports.iter().rev() {
            let totals = report.consumers.iter();
            let latest = Merged {
                uptime: report.uptime,
                totals: totals
                    .map(|(name, it)| (name.clone(), it.totals.clone()))
                    .collect(),
            };
            let mut merged = match earlier.swap_remove(&report.process) {
                Some(merged) => merged,
                // The process was silent until its row expired, so an unknown part of its totals was already merged.
                None if report.uptime > ProcessReport::LIFETIME => latest.clone(),
                None => Merged::default(),
            };
            if merged.uptime < latest.uptime {
                ended.extend(self.advance(*written_at));
                self.add(row, &merged);
                merged = latest;
            }
            self.merged.insert(report.process.clone(), merged);
        }
        self.covered_until.retain(|name, _| {
            reports
                .iter()
                .any(|it| it.report.consumers.contains_key(name))
        });
        ended
    }

    pub(super) fn record_backlog(&mut self, consumer: &str, backlog: Option<u64>) {
        for bucket in self.open.values_mut() {
            if let Some(point) = bucket.consumers.get_mut(consumer) {
                point.backlog = backlog.or(point.backlog);
            }
        }
    }

    /// Opens the buckets for `time`, and returns those that they replace.
    fn advance(&mut self, time: SystemTime) -> Vec<Bucket> {
        let mut ended = Vec::new();
        for resolution in [Resolution::Seconds, Resolution::Minute, Resolution::Quarter] {
            let start = resolution.start_of(time);
            // A report that committed late joins the open bucket. A much older one means that the clock was set back.
            let fits = |open: &Bucket| {
                start <= open.start && elapsed(time, open.start) < Duration::from_mins(5)
            };
            if !self.open.get(&resolution).is_some_and(fits) {
                let bucket = Bucket {
                    resolution,
                    start,
                    consumers: IndexMap::new(),
                };
                ended.extend(self.open.insert(resolution, bucket));
            }
        }
        ended
    }

    fn add(&mut self, row: &Timestamped<ProcessReport>, merged: &Merged) {
        let period = row.report.uptime.saturating_sub(merged.uptime);
        for (name, consumer) in &row.report.consumers {
            let before = merged.totals.get(name);
            let new = consumer.totals.since(before.unwrap_or(&Totals::default()));
            // The periods of different processes overlap.
            let covered = self.covered_until.insert(name.clone(), row.written_at);
            let duration =
                covered.map_or(period, |until| elapsed(until, row.written_at).min(period));
            for bucket in self.open.values_mut() {
                let point = bucket.consumers.entry(name.clone()).or_default();
                point.totals.add(&new);
                point.duration = point.duration.saturating_add(duration);
                point.starts += u64::from(before.is_none());
            }
        }
    }
}
