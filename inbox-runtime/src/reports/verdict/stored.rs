//! The verdict as a report, and each process's part of it.

use std::collections::BTreeSet;
use std::time::{Duration, SystemTime};

use indexmap::IndexMap;
use serde::{Deserialize, Serialize};

use super::facts::Facts;
use super::judge::judge;
use crate::db::Report;
use crate::observe::{Alert, AlertDetail, AlertKind};
use crate::reports::documents::ProcessReport;

/// It has no error texts. They can quote a message, and `Admin::erase` could not remove them from every process.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct Verdict {
    pub(crate) judged_at: SystemTime,
    /// The age of each consumer's oldest unfinished message.
    pub(crate) oldest: IndexMap<String, Duration>,
    alerts: Vec<SharedAlert>,
}

#[derive(Debug, Clone, Serialize, Deserialize)]
struct SharedAlert {
    alert: Alert,
    /// The consumers whose processes it concerns, or `None` for all processes.
    consumers: Option<BTreeSet<String>>,
    /// The process that has raised it, if only one has. That process knows sooner when it has cleared.
    only_in: Option<String>,
}

impl Report for Verdict {
    const KIND: &'static str = "verdict";
}

impl Verdict {
    pub(crate) fn new(facts: &Facts<'_>) -> Self {
        let alerts = judge(facts, Vec::new()).into_iter().map(|mut alert| {
            let consumers = concerned(facts, &alert);
            let mut processes = std::mem::take(&mut alert.processes);
            if !processes.is_empty() {
                let subject = alert.subject.describe();
                let symptom = format!("another process reports {:?} for {subject}", alert.kind);
                alert.detail = AlertDetail::new(symptom).remedy("run `inbox status`");
            }
            let only_in = processes.pop().filter(|_| processes.is_empty());
            SharedAlert {
                alert,
                consumers,
                only_in,
            }
        });
        let oldest = facts
            .trends
            .keys()
            .filter_map(|name| Some((name.clone(), facts.oldest(name)?)));
        Self {
            judged_at: facts.now,
            oldest: oldest.collect(),
            alerts: alerts.collect(),
        }
    }

    /// Returns the alerts that a process adds to its own.
    pub(crate) fn alerts_for(&self, process: &str, consumers: &BTreeSet<String>) -> Vec<Alert> {
        let concerning = self.alerts.iter().filter(|it| {
            it.only_in.as_deref() != Some(process)
                && it
                    .consumers
                    .as_ref()
                    .is_none_or(|names| !names.is_disjoint(consumers))
        });
        concerning.map(|it| it.alert.clone()).collect()
    }
}

/// Returns the consumers that an alert concerns. Services that share the tables must not alert for each other.
fn concerned(facts: &Facts<'_>, alert: &Alert) -> Option<BTreeSet<String>> {
    use AlertKind as K;
    let sources = match (alert.kind, &alert.subject.consumer, &alert.subject.source) {
        (K::OutboxBehind | K::OutboxDeadLetters | K::RelayFailed | K::PurgeBehind, ..) => {
            return None;
        }
        // A process that reads this verdict has started since.
        (K::NotRunning | K::NotReporting, _, None) => return Some(BTreeSet::new()),
        (K::SubscriptionMissing, consumer, _) => {
            let keeps = |it: &&ProcessReport| {
                it.keeps
                    .iter()
                    .any(|it| Some(&it.consumer) == consumer.as_ref())
            };
            let keepers = facts.running().into_iter().filter(keeps);
            return Some(
                keepers
                    .flat_map(|it| &it.leases)
                    .map(|it| it.consumer.clone())
                    .collect(),
            );
        }
        (_, Some(consumer), _) => return Some([consumer.clone()].into()),
        (K::DeadLetters, ..) => &facts.counts.unrouted_sources[..],
        // These are about a message without a handler, and a relay without consumers.
        (K::Overdue | K::CrashLoop, ..) => return None,
        (_, None, source) => source.as_slice(),
    };
    // Another service can give a different queue the same name.
    let has_raised =
        |it: &&ProcessReport| alert.processes.is_empty() || alert.processes.contains(&it.process);
    let reports = facts.reports.iter().map(|it| &it.report).filter(has_raised);
    let readers = reports.flat_map(|it| &it.leases).filter(|it| {
        let mut own = it
            .sources
            .iter()
            .chain(it.types.iter().map(|(source, _)| source));
        own.any(|source| sources.contains(source))
    });
    Some(readers.map(|it| it.consumer.clone()).collect())
}
