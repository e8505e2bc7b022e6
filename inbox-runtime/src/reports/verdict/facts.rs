//! The input of a verdict.

use std::collections::BTreeSet;
use std::time::{Duration, SystemTime};

use crate::db::{RowCounts, Timestamped};
use crate::observe::{Alert, AlertDetail, AlertKind, Subject};
use crate::reports::documents::{ProcessReport, TablesReport};
use crate::reports::estimate::Trends;
use crate::settings::Settings;

pub(crate) struct Facts<'a> {
    /// The database's time.
    pub(crate) now: SystemTime,
    /// The reports of the last hour, newest first.
    pub(crate) reports: &'a [Timestamped<ProcessReport>],
    pub(crate) counts: &'a RowCounts,
    pub(crate) trends: &'a Trends,
    pub(crate) paused: &'a BTreeSet<String>,
    pub(crate) tables: Option<&'a Timestamped<TablesReport>>,
    /// When a process last stored a verdict.
    pub(crate) judged_at: Option<SystemTime>,
}

impl Facts<'_> {
    pub(crate) fn running_rows(&self) -> impl Iterator<Item = &Timestamped<ProcessReport>> {
        self.reports.iter().filter(|it| it.is_running(self.now))
    }

    pub(crate) fn running(&self) -> Vec<&ProcessReport> {
        self.running_rows().map(|it| &it.report).collect()
    }

    /// Returns the lowest `behind_threshold` of a consumer's running processes, or else the last one that it had.
    pub(crate) fn threshold(&self, consumer: &str) -> Duration {
        let of = |row: &Timestamped<ProcessReport>| {
            let has_consumer = row.report.consumers.contains_key(consumer);
            has_consumer.then_some(row.report.limits.behind_threshold)
        };
        let lowest = self.running_rows().filter_map(of).min();
        lowest
            .or_else(|| self.reports.iter().find_map(of))
            .unwrap_or_else(|| Settings::default().behind_threshold)
    }
}

/// Returns an alert about a consumer, or about the whole inbox if the name is empty.
pub(crate) fn about(
    consumer: &str,
    kind: AlertKind,
    since: Option<SystemTime>,
    detail: AlertDetail,
) -> Alert {
    let subject = match consumer {
        "" => Subject::default(),
        name => Subject::consumer(name),
    };
    Alert::new(kind, subject, since, detail)
}
