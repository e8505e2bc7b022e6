//! The alerts that no single process can raise, because they come from the tables or from comparing processes.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, SystemTime};

use super::unfinished::last_error;
use super::{Admin, AdminError, TableStats};
use crate::db::{Destinations, InboxDatabase, Stalled, StoredMessage, Timestamped};
use crate::maintenance::{nodes, partitions};
use crate::observe::{Alert, AlertKind, Subject};
use crate::reports::documents::ProcessReport;
use crate::settings::is_same_queue;
use crate::wording::{format_duration, list, span};

/// How long a row may be expired without an alert, unless the purge runs rarely.
const MAX_PURGE_LAG: Duration = Duration::from_hours(1);

impl<Db: InboxDatabase> Admin<Db> {
    /// Finds the database's nodes that are down, even if no process is running to report them.
    pub(super) async fn node_alert(&self) -> Result<Option<Alert>, AdminError> {
        let probing = self
            .pool
            .with(|pool| nodes::outage(pool, self.statements()));
        Ok(probing.await?.map(|detail| {
            Alert::new(
                AlertKind::DatabaseNodeDown,
                Subject::default(),
                None,
                detail,
            )
        }))
    }

    /// Finds paused consumers and problems with partitions.
    pub(super) async fn consumer_alerts(
        &self,
        running: &[&ProcessReport],
    ) -> Result<Vec<Alert>, AdminError> {
        let mut alerts = Vec::new();
        for record in self.consumers().await? {
            let name = &record.name;
            if record.paused_at.is_some() {
                let by = record.paused_by.unwrap_or_default();
                let effect = match stopped_with(name, running) {
                    others if others.is_empty() => String::new(),
                    others => format!(", which also stops {}", list(others.into_iter())),
                };
                let detail = format!(
                    "the consumer `{name}` was paused by {by:?}{effect}; run `inbox consumers resume {name}` to \
                     resume it"
                );
                alerts.push(about(name, AlertKind::Paused, record.paused_at, detail));
            }
            if record.partitioned_from.is_some() {
                let problems = self
                    .pool
                    .with(|pool| partitions::problems(pool, self.statements(), name))
                    .await?;
                for (kind, detail) in problems {
                    alerts.extend(detail.map(|detail| about(name, kind, None, detail)));
                }
            }
        }
        Ok(alerts)
    }

    /// Finds messages that have waited for too long.
    pub(super) async fn waiting_alerts(
        &self,
        stalled: &[Stalled],
        running: &[&ProcessReport],
    ) -> Result<Vec<Alert>, AdminError> {
        let mut alerts = Vec::new();
        let ids = stalled
            .iter()
            .flat_map(|it| [it.overdue, it.delayed, it.blocking]);
        let failures = self.failures(&Vec::from_iter(ids.flatten())).await?;
        for found in stalled {
            let name = &found.consumer;
            let mut raise = |kind, since, detail| alerts.push(about(name, kind, since, detail));
            let describe = |id, state, limit| {
                let (limit, error) = (format_duration(limit), last_error(&failures, id));
                format!(
                    "a message of `{name}` {state} more than {limit}{error}; run `inbox waiting show {id}`"
                )
            };
            if let Some(id) = found.overdue
                && let Some(message) = self
                    .read_messages(move |rows, _| Box::pin(rows.read_waiting(id)))
                    .await?
            {
                let since = Some(message.entry.next_attempt_at);
                if let Some(mut detail) = unmatched(&message, running) {
                    detail.extend(unsubscribing(
                        &message,
                        running,
                        &self.destinations().await?,
                    ));
                    raise(AlertKind::MessageUnmatched, since, detail);
                } else if !found.is_advancing || running.is_empty() {
                    // A backlog that moves is left to `Behind`, but that alert needs reports.
                    let detail = describe(id, "has been due for", Stalled::MAX_LAG);
                    raise(AlertKind::MessageOverdue, since, detail);
                }
            }
            if let Some(id) = found.delayed {
                let detail = describe(id, "has been failing or postponed for", Stalled::MAX_DELAY);
                raise(AlertKind::MessageDelayed, found.delayed_since, detail);
            }
            if let Some(id) = found.blocking {
                let detail = describe(id, "will hold up its ordering key for", Stalled::MAX_DELAY);
                raise(AlertKind::MessageBlocking, found.blocking_since, detail);
            }
        }
        Ok(alerts)
    }
}

fn about(consumer: &str, kind: AlertKind, since: Option<SystemTime>, detail: String) -> Alert {
    Alert::new(kind, Subject::consumer(consumer), since, detail)
}

/// Adds the alerts of the processes to those that `Admin` has `found`, so that each problem is listed once.
pub(super) fn merge(found: Vec<Alert>, running: &[&ProcessReport]) -> Vec<Alert> {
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

/// Returns `true` if `Admin` finds this problem itself. A report can still have it after an operator has resolved it.
const fn is_in_tables(kind: AlertKind) -> bool {
    matches!(
        kind,
        AlertKind::DatabaseNodeDown
            | AlertKind::MessagesMissed
            | AlertKind::Paused
            | AlertKind::ManyDeadLetters
            | AlertKind::OutboxDeadLetters
            | AlertKind::OutboxBehind
            | AlertKind::PartitionsMissing
            | AlertKind::PartitionsRunningOut
    )
}

/// Finds consumers without a process, and tables without any. `reports` must be sorted newest first.
pub(super) fn not_running(reports: &[Timestamped<ProcessReport>], now: SystemTime) -> Vec<Alert> {
    let is_present =
        |it: &Timestamped<ProcessReport>| it.is_running(now) || it.has_just_stopped(now);
    let mut alerts = Vec::new();
    for name in BTreeSet::from_iter(reports.iter().flat_map(|it| it.report.consumers.keys())) {
        let mut own = reports
            .iter()
            .filter(|it| it.report.consumers.contains_key(name));
        if !name.is_empty()
            && !own.clone().any(is_present)
            && let Some(last) = own.next()
        {
            let since = Some(last.written_at);
            let detail = format!(
                "no process is running the consumer `{name}`, or it has not reported yet; if it was retired, this \
                 alert clears after an hour"
            );
            alerts.push(about(name, AlertKind::NotRunning, since, detail));
        }
    }
    if alerts.is_empty() && !reports.iter().any(is_present) {
        let since = reports.first().map(|it| it.written_at);
        let detail = "no inbox is running on these tables, or it has not reported yet".to_owned();
        alerts.push(Alert::new(
            AlertKind::NotRunning,
            Subject::default(),
            since,
            detail,
        ));
    }
    alerts
}

pub(super) fn purge_behind(
    tables: &[TableStats],
    measured_at: SystemTime,
    reports: &[Timestamped<ProcessReport>],
) -> Option<Alert> {
    // Jitter and restarts stretch the time between two runs.
    let interval = reports
        .iter()
        .filter_map(|it| it.report.purge_interval)
        .min();
    let limit = MAX_PURGE_LAG.max(interval.unwrap_or_default().saturating_mul(2));
    let table = tables.iter().max_by_key(|table| table.purge_lag)?;
    let lag = table.purge_lag.filter(|lag| *lag > limit)?;
    let cause = match interval {
        Some(_) => "",
        None => ", and no process has reported that it purges",
    };
    let detail = format!(
        "the purge is {} behind in `{}`{cause}; run `inbox purge` to catch up",
        span(lag),
        table.name
    );
    let since = measured_at.checked_sub(lag);
    Some(Alert::new(
        AlertKind::PurgeBehind,
        Subject::default(),
        since,
        detail,
    ))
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
    let what = format!(
        "no running handler of `{consumer}` takes its waiting messages from the source `{source}` with the type \
         {type_name:?}; start a version that does"
    );
    if own.is_empty() && !message.steps.is_empty() {
        return Some(format!(
            "{what}; message {id} has begun a step that another consumer would repeat, so otherwise check its effects \
             and run `inbox waiting dead-letter {id}`",
            id = message.entry.id
        ));
    }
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
        "{what}, or if that handler has moved, run `inbox waiting reassign --consumer {consumer} --source {} {change}`",
        shell_word(source)
    ))
}

/// Says how to end the local subscription that brings more messages like this unmatched one, if there is one.
fn unsubscribing(
    message: &StoredMessage,
    running: &[&ProcessReport],
    destinations: &Destinations,
) -> Option<String> {
    let (consumer, source) = (&message.entry.consumer, &message.source);
    let subscription = destinations.get(source)?.get(consumer)?;
    // A replay can bring back a message whose type is already unsubscribed. The command then only dead-letters it.
    let type_name = message.message_type.as_deref();
    let selecting = subscription.selecting(type_name).or(type_name)?;
    let all = running.iter().flat_map(|report| &report.leases);
    let mut types = all
        .filter(|it| it.consumer == *consumer)
        .flat_map(|it| &it.types);
    let rest = match types.any(|(of, _)| of == source) {
        true => format!(
            " --type {}`, which dead-letters its waiting messages",
            shell_word(selecting)
        ),
        false => "`, and then `inbox waiting dead-letter` for the messages that still wait; if it was renamed, \
            unsubscribe before you reassign, and do not start the old version, because both names get every message"
            .to_owned(),
    };
    Some(format!(
        "; if it was retired, run `inbox outbox unsubscribe {} {consumer}{rest}",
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
            stopped.extend(
                report
                    .subscriptions_to(source)
                    .map(|it| it.consumer.as_str()),
            );
        }
    }
    stopped.remove(consumer);
    stopped
}

/// Finds each consumer that takes messages in only some of a queue's processes.
pub(super) fn partly_deployed(running: &[&ProcessReport]) -> Vec<Alert> {
    let mut readers = BTreeSet::new();
    for report in running {
        for (source, queue) in &report.queues {
            let subscriptions = report.subscriptions_to(source);
            let taken = subscriptions.map(|it| (it.consumer.as_str(), it.message_type.as_deref()));
            readers.insert((queue, BTreeSet::from_iter(taken)));
        }
    }
    let mut missing = BTreeMap::<_, BTreeSet<_>>::new();
    for (queue, own) in &readers {
        for (_, others) in readers
            .iter()
            .filter(|(other, _)| is_same_queue(other, queue))
        {
            for &(name, message_type) in own.difference(others) {
                // A handler for all types takes this one too.
                if !others.contains(&(name, None)) {
                    let what = message_type.map_or("all types".to_owned(), |it| format!("{it:?}"));
                    missing
                        .entry(name)
                        .or_default()
                        .insert(format!("{what} from {queue}"));
                }
            }
        }
    }
    let alerts = missing.into_iter().map(|(name, messages)| {
        let messages = Vec::from_iter(messages).join(" and ");
        let detail = format!(
            "only some processes run the consumer `{name}` for {messages}, so it misses messages that the others \
             receive; finish the deploy, or give it a separate queue"
        );
        about(name, AlertKind::PartlyDeployed, None, detail)
    });
    alerts.collect()
}
