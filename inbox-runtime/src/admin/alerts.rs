//! The alerts that no single process can raise, because they come from the tables or from comparing processes.

use std::collections::BTreeSet;
use std::time::Duration;

use super::{Admin, AdminError};
use crate::db::InboxDatabase;
use crate::maintenance::reports::ProcessReport;
use crate::wording::{in_words, list};

/// How long a message may be due, and how long it may be delayed, without an alert.
const MAX_LAG: Duration = Duration::from_mins(5);
const MAX_DELAY: Duration = Duration::from_hours(1);

impl<Db: InboxDatabase> Admin<Db> {
    pub(super) async fn pause_alerts(
        &self,
        running: &[&ProcessReport],
    ) -> Result<Vec<String>, AdminError> {
        let records = self.consumers().await?.into_iter();
        let alerts = records.filter(|it| it.paused_at.is_some()).map(|record| {
            let (name, by) = (record.name, record.paused_by.unwrap_or_default());
            let effect = match stopped_with(&name, running) {
                others if others.is_empty() => String::new(),
                others => format!(", which also stops {}", list(others.into_iter())),
            };
            format!(
                "the consumer `{name}` was paused by {by:?}{effect}; run `inbox consumers resume {name}` to resume it"
            )
        });
        Ok(alerts.collect())
    }

    pub(super) async fn waiting_alerts(&self) -> Result<Vec<String>, AdminError> {
        let absent = self.read_messages(|rows, _| Box::pin(rows.absent_owner(MAX_LAG)));
        let mut alerts = Vec::from_iter(absent.await?.map(|owner| {
            format!(
                "messages are waiting for a process with the consumer and source `{owner}`; if one of them was \
                 renamed, run `inbox waiting reassign {owner} --consumer NAME --source NAME`"
            )
        }));
        let (lag, delay) = (in_words(MAX_LAG), in_words(MAX_DELAY));
        let stalled = self.read_messages(|rows, _| Box::pin(rows.stalled(MAX_LAG, MAX_DELAY)));
        for found in stalled.await? {
            let message = match &*found.consumer {
                "" => "a message that has yet to be transformed or routed".to_owned(),
                name => format!("a message of `{name}`"),
            };
            for (id, state, time) in [
                (found.overdue, "has been due for", &lag),
                (found.delayed, "has been failing or postponed for", &delay),
                (found.blocking, "will block its ordering key for", &delay),
            ] {
                alerts.extend(id.map(|id| {
                    format!("{message} {state} more than {time}; run `inbox waiting show {id}`")
                }));
            }
        }
        Ok(alerts)
    }
}

/// Returns the other consumers of the sources that close when `consumer` is paused.
pub(super) fn stopped_with<'r>(consumer: &str, running: &[&'r ProcessReport]) -> BTreeSet<&'r str> {
    let mut stopped = BTreeSet::new();
    for report in running {
        let inline = report.inline.iter().filter(|it| it.consumer == consumer);
        for source in inline.filter_map(|it| it.source.as_deref()) {
            stopped.extend(report.consumers_of(source));
        }
    }
    stopped.remove(consumer);
    stopped
}

/// Describes each consumer that only some of a queue's processes run.
pub(super) fn missing_consumers(running: &[&ProcessReport]) -> Vec<String> {
    let mut readers = BTreeSet::new();
    for report in running {
        let queues = report.queues.iter();
        readers.extend(queues.map(|(source, queue)| (queue, report.consumers_of(source))));
    }
    let mut missing = BTreeSet::new();
    for (queue, consumers) in &readers {
        for (_, others) in readers.iter().filter(|(other, _)| other == queue) {
            missing.extend(consumers.difference(others).map(|name| (queue, name)));
        }
    }
    let alerts = missing.into_iter().map(|(queue, name)| {
        format!(
            "only some processes that read {queue} run the consumer `{name}`, which misses the messages that the \
             others acknowledge; finish the deploy, or give it a separate queue"
        )
    });
    alerts.collect()
}
