//! The alerts that no single process can raise, because they come from the tables or from comparing processes.

use std::collections::BTreeSet;
use std::time::Duration;

use super::{Admin, AdminError};
use crate::db::{InboxDatabase, StoredMessage};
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

    pub(super) async fn waiting_alerts(
        &self,
        running: &[&ProcessReport],
    ) -> Result<Vec<String>, AdminError> {
        let mut alerts = Vec::new();
        let (lag, delay) = (in_words(MAX_LAG), in_words(MAX_DELAY));
        let stalled = self.read_messages(|rows, _| Box::pin(rows.stalled(MAX_LAG, MAX_DELAY)));
        for found in stalled.await? {
            let message = format!("a message of `{}`", found.consumer);
            if let Some(id) = found.overdue {
                let overdue = self.read_messages(move |rows, _| Box::pin(rows.read_waiting(id)));
                alerts.extend(
                    overdue
                        .await?
                        .and_then(|overdue| unmatched(&overdue, running)),
                );
            }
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

/// Describes an overdue message if no running process can lease it.
fn unmatched(message: &StoredMessage, running: &[&ProcessReport]) -> Option<String> {
    let (consumer, source) = (&message.entry.consumer, &message.source);
    let all = running.iter().flat_map(|report| &report.leases);
    let own = Vec::from_iter(all.filter(|it| it.consumer == *consumer));
    if running.is_empty() || own.iter().any(|it| it.matches(message)) {
        return None;
    }
    let type_name = message.message_type.as_deref().unwrap_or_default();
    let mut types = own.iter().flat_map(|it| &it.types);
    let change = if own.is_empty() {
        "--to-consumer NAME".to_owned()
    } else if types.any(|(of, _)| of == source) {
        // The messages of the source's other types must stay where they are.
        format!(
            "--type {} --to-source NAME --to-type NAME",
            shell_word(type_name)
        )
    } else {
        "--to-source NAME".to_owned()
    };
    Some(format!(
        "no running handler of `{consumer}` takes its waiting messages from the source `{source}` with the type \
         {type_name:?}; start a version that does, or if that handler has moved, run `inbox waiting reassign \
         --consumer {consumer} --source {} {change}`",
        shell_word(source)
    ))
}

/// Quotes text for a command that an operator will paste. A type comes from the producer, and can contain anything.
fn shell_word(text: &str) -> String {
    let is_plain = |c: char| c.is_ascii_alphanumeric() || "_-.:/".contains(c);
    if !text.is_empty() && text.chars().all(is_plain) {
        text.to_owned()
    } else {
        format!("'{}'", text.replace('\'', r"'\''"))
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
