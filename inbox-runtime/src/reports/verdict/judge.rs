//! Combines all alerts into one list.

use std::collections::BTreeMap;

use super::facts::{Facts, about};
use super::{overdue, processes, rows};
use crate::observe::{Alert, AlertDetail, AlertKind};
use crate::reports::documents::ProcessReport;

/// Returns the alerts that follow from the facts and those that the caller has `found`, the most urgent first.
///
/// Only the caller's alerts and those of the processes can quote an error.
pub(crate) fn judge(facts: &Facts<'_>, mut found: Vec<Alert>) -> Vec<Alert> {
    let running = facts.running();
    found.extend(overdue::alerts(facts));
    found.extend(facts.trends.iter().filter_map(|(name, trend)| {
        let (since, detail) = (
            trend.behind_since()?,
            AlertDetail::new(format!("the consumer `{name}` is behind")),
        );
        Some(about(name, AlertKind::Behind, Some(since), detail))
    }));
    found.extend(processes::missing(facts.reports, facts.now));
    found.extend(processes::crash_loops(facts.reports, facts.now));
    found.extend(processes::not_counting(facts));
    found.extend(processes::partly_deployed(&running));
    found.extend(processes::unsubscribed(&running));
    found.extend(rows::dead_letters(facts.counts));
    found.extend(rows::blocking(facts.counts));
    found.extend(rows::throttled(facts));
    found.extend(rows::outbox(facts.counts, &running));
    found.extend(rows::purge_behind(facts));
    merge(found, &running)
}

/// Adds the alerts of the processes to those that were `found`, so that each problem is listed once.
fn merge(found: Vec<Alert>, running: &[&ProcessReport]) -> Vec<Alert> {
    let key = |alert: &Alert| (alert.kind, alert.subject.clone());
    let mut all = BTreeMap::from_iter(found.into_iter().map(|alert| (key(&alert), alert)));
    // The newest report comes first, and provides the detail.
    for report in running {
        for alert in &report.alerts {
            if !is_in_tables(alert.kind) {
                let merged = all.entry(key(alert)).or_insert_with(|| alert.clone());
                merged.processes.push(report.process.clone());
                merged.processes.sort();
            }
            if let Some(merged) = all.get_mut(&key(alert)) {
                merged.since = merged.since.into_iter().chain(alert.since).min();
            }
        }
    }
    all.into_values().collect()
}

/// Returns `true` if the tables show this problem. A report can still have it after an operator has resolved it.
const fn is_in_tables(kind: AlertKind) -> bool {
    matches!(
        kind,
        AlertKind::DatabaseNodeDown
            | AlertKind::MessagesMissed
            | AlertKind::Paused
            | AlertKind::OutboxDeadLetters
            | AlertKind::OutboxBehind
            | AlertKind::PartitionsMissing
            | AlertKind::PartitionsRunningOut
    )
}
