//! Combines the latest reports of all processes into one view of each queue and consumer.

use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::time::SystemTime;

use indexmap::IndexMap;

use super::documents::{ConsumerReport, HandlerReport, ProcessReport, SourceReport, elapsed};
use super::estimate::{Backlog, Load, MIN_RATE, NORMAL_WAIT};
use crate::db::{StoredBacklog, Timestamped};
use crate::observe::{AlertKind, Histogram};
use crate::settings::is_same_queue;

#[cfg(test)]
mod tests;

/// The utilization below which a consumer's workers count as idle.
const IDLE: f64 = 0.01;

pub(crate) struct Fleet<'r> {
    pub(crate) queues: IndexMap<String, Queue<'r>>,
    pub(crate) consumers: IndexMap<&'r str, Consumer<'r>>,
}

impl<'r> Fleet<'r> {
    /// `reports` must be sorted newest first.
    pub(crate) fn new(
        reports: &'r [Timestamped<ProcessReport>],
        stored: &'r IndexMap<String, StoredBacklog>,
        now: SystemTime,
    ) -> Self {
        let mut consumers = IndexMap::<_, Consumer<'_>>::new();
        for row in reports {
            for (name, own) in &row.report.consumers {
                let consumer = consumers.entry(name.as_str()).or_default();
                consumer.is_reported = true;
                consumer
                    .running
                    .extend(row.is_running(now).then_some((&row.report, own)));
            }
        }
        for row in reports.iter().filter(|it| it.is_running(now)) {
            for handler in &row.report.handlers {
                let consumer = consumers.entry(&handler.consumer).or_default();
                let last = consumer.last_messages.entry(&handler.name).or_default();
                *last = (*last).max(
                    handler
                        .idle_for
                        .and_then(|it| row.written_at.checked_sub(it)),
                );
            }
        }
        for (name, backlog) in stored {
            if backlog.due + backlog.running + backlog.blocked > 0 {
                consumers.entry(name).or_default().stored = *backlog;
            }
        }
        let queues = group(readers(reports, now));
        for (key, queue) in &queues {
            let backlog = queue.backlog(now);
            let is_stopped = !queue.running().any(Reader::is_receiving);
            for name in queue.consumers() {
                let consumer = consumers.entry(name).or_default();
                consumer.sources.insert(key.clone(), backlog);
                consumer.has_stopped_source |= is_stopped;
            }
        }
        Self { queues, consumers }
    }
}

#[derive(Default)]
pub(crate) struct Consumer<'r> {
    /// The report of each process that runs the consumer, and the consumer's part of it.
    pub(crate) running: Vec<(&'r ProcessReport, &'r ConsumerReport)>,
    /// The backlog of each of its [queues](Fleet::queues).
    pub(crate) sources: IndexMap<String, Backlog>,
    pub(crate) stored: StoredBacklog,
    /// When each handler of the running processes last got a message.
    pub(crate) last_messages: IndexMap<&'r str, Option<SystemTime>>,
    /// Whether any report has the consumer. Otherwise its sources are unknown.
    is_reported: bool,
    /// Whether one of its queues has no process that receives from it.
    has_stopped_source: bool,
}

impl Consumer<'_> {
    pub(crate) fn load(&self, is_paused: bool) -> Load {
        let limits = self.running.iter().map(|(process, _)| process.limits).min();
        let unknown = (!self.is_reported).then(Backlog::default);
        // Until the first of several long jobs ends, there is no rate. Each busy worker is making progress, however.
        let min_rate = self.busy_workers() * MIN_RATE;
        let floored = |it: Backlog| Backlog {
            per_second: it.per_second.max(min_rate),
            ..it
        };
        let sources = Vec::from_iter(self.sources.values().copied().chain(unknown).map(floored));
        Load::new(
            &sources,
            floored(self.in_database()),
            limits.filter(|_| !is_paused),
        )
        .with_running(self.stored.running)
    }

    /// Returns `true` if messages reach the consumer, whose name is `name`, from all its sources.
    pub(super) fn is_receiving(&self, name: &str) -> bool {
        // A process that only works on stored messages lists no subscriptions.
        let mut subscriptions = self.running.iter().flat_map(|(it, _)| &it.subscriptions);
        !self.has_stopped_source && subscriptions.any(|(it, _)| it.consumer == name)
    }

    /// Returns the mean number of its workers that were busy during the last window.
    fn busy_workers(&self) -> f64 {
        let of_process = |(process, own): &(&ProcessReport, &ConsumerReport)| {
            let busy: f64 = own.handlers.values().map(|it| it.busy.as_secs_f64()).sum();
            busy / process.limits.window.as_secs_f64().max(1.0)
        };
        self.running.iter().map(of_process).sum()
    }

    /// Returns the activity of each handler in the last window, the busiest first.
    pub(crate) fn handlers(&self) -> IndexMap<&str, HandlerReport> {
        let idle = self
            .last_messages
            .keys()
            .map(|name| (*name, HandlerReport::default()));
        let mut all = IndexMap::<_, _>::from_iter(idle);
        for (name, report) in self.running.iter().flat_map(|(_, own)| &own.handlers) {
            all.entry(name.as_str()).or_default().add(report);
        }
        all.sort_by_cached_key(|name, report| (Reverse(report.busy), *name));
        all
    }

    pub(crate) fn in_database(&self) -> Backlog {
        Backlog {
            count: Some(self.stored.due),
            per_second: self.sum(|it| it.finished_per_second),
            ..Backlog::default()
        }
    }

    pub(crate) fn handler_times(&self) -> Histogram {
        let mut all = Histogram::default();
        self.running
            .iter()
            .for_each(|(_, own)| all.add(&own.handler_times));
        all
    }

    pub(crate) fn utilization(&self) -> Option<f64> {
        let processes = self.running.len();
        (processes > 0).then(|| self.sum(|it| it.utilization) / processes as f64)
    }

    /// Returns `true` if a running process has this alert about the consumer, whose name is `name`.
    pub(crate) fn has_alert(&self, name: &str, kind: AlertKind) -> bool {
        let mut alerts = self.running.iter().flat_map(|(process, _)| &process.alerts);
        alerts.any(|it| it.kind == kind && it.subject.consumer.as_deref() == Some(name))
    }

    /// Adds up a figure of the running processes. `Iterator::sum` would return a negative zero if there are none.
    pub(crate) fn sum(&self, figure: impl Fn(&ConsumerReport) -> f64) -> f64 {
        self.running
            .iter()
            .fold(0.0, |sum, (_, own)| sum + figure(own))
    }
}

/// The sources that receive from the same place. There is at least one.
pub(crate) struct Queue<'r>(Vec<Reader<'r>>);

impl<'r> Queue<'r> {
    pub(crate) fn description(&self) -> Option<&'r String> {
        self.0.first()?.queue()
    }

    pub(crate) fn consumers(&self) -> BTreeSet<&'r str> {
        self.0.iter().flat_map(Reader::consumers).collect()
    }

    pub(crate) fn running(&self) -> impl Iterator<Item = &Reader<'r>> {
        self.0.iter().filter(|it| it.is_running)
    }

    /// Every process counts the whole queue, so the freshest count wins. Only the prefetched messages add up.
    pub(crate) fn backlog(&self, now: SystemTime) -> Backlog {
        let counts = self.running().filter_map(|it| {
            let age = elapsed(it.row.written_at, now).saturating_add(it.own.count_age);
            Some((age, it.own.at_broker?))
        });
        let prefetched = self.running().map(|it| it.own.prefetched);
        Backlog {
            count: match self.0.iter().any(|it| it.own.has_queue) {
                true => counts
                    .min()
                    .map(|(_, count)| prefetched.fold(count, u64::saturating_add)),
                false => Some(0),
            },
            per_second: self.running().fold(0.0, |sum, it| sum + it.own.per_second),
            is_idle: self.running().all(Reader::is_idle),
            has_old_delivery: self.running().any(Reader::has_old_delivery),
        }
    }
}

/// One source of one process.
pub(crate) struct Reader<'r> {
    name: &'r str,
    row: &'r Timestamped<ProcessReport>,
    own: &'r SourceReport,
    is_running: bool,
}

impl<'r> Reader<'r> {
    pub(crate) fn is_up(&self) -> bool {
        self.row.report.sources.get(self.name) == Some(&true)
    }

    /// Returns the consumers that a delivery waits for before it is acknowledged.
    pub(crate) fn inline_consumers(&self) -> impl Iterator<Item = &'r str> {
        let inline = self.row.report.inline.iter();
        inline
            .filter(|it| it.source.as_deref() == Some(self.name))
            .map(|it| it.consumer.as_str())
    }

    fn consumers(&self) -> BTreeSet<&'r str> {
        let subscriptions = self.row.report.subscriptions_to(self.name);
        subscriptions.map(|it| it.consumer.as_str()).collect()
    }

    fn queue(&self) -> Option<&'r String> {
        self.row.report.queues.get(self.name)
    }

    fn shares_queue_with(&self, other: &Self) -> bool {
        match (self.queue(), other.queue()) {
            (Some(own), Some(other)) => is_same_queue(own, other),
            (None, None) => {
                self.name == other.name && !self.consumers().is_disjoint(&other.consumers())
            }
            _ => false,
        }
    }

    fn has_old_delivery(&self) -> bool {
        let mut own = self
            .inline_consumers()
            .filter_map(|name| self.row.report.consumers.get(name));
        own.any(|it| it.ages.oldest >= NORMAL_WAIT)
    }

    fn is_receiving(&self) -> bool {
        use AlertKind::{BreakerOpen, Paused, SourceHeld};
        let report = &self.row.report;
        let is_inline = |name: &str| self.inline_consumers().any(|it| it == name);
        let is_stopped = report.alerts.iter().any(|it| {
            matches!(it.kind, BreakerOpen | Paused | SourceHeld)
                && (it.subject.source.as_deref() == Some(self.name)
                    || it.subject.consumer.as_deref().is_some_and(is_inline))
        });
        self.is_up() && !is_stopped
    }

    fn is_idle(&self) -> bool {
        let report = &self.row.report;
        // The busy workers may be another source's, or a slow sibling's.
        let is_working =
            self.own.unsettled > 0 && report.consumers.values().any(|it| it.utilization >= IDLE);
        self.is_receiving() && !is_working
    }
}

/// Returns the sources of the running processes. A consumer that has none of those keeps its last ones, so that its
/// backlog is unknown rather than zero.
fn readers(reports: &[Timestamped<ProcessReport>], now: SystemTime) -> Vec<Reader<'_>> {
    let mut rows = Vec::from_iter(reports);
    rows.sort_by_key(|row| !row.is_running(now));
    let (mut all, mut covered) = (Vec::new(), BTreeSet::new());
    for row in rows {
        let is_running = row.is_running(now);
        let sources = row.report.backlogs.iter();
        let mut readers = Vec::from_iter(sources.map(|(name, own)| Reader {
            name,
            row,
            own,
            is_running,
        }));
        readers.retain(|it| is_running || !it.consumers().is_subset(&covered));
        covered.extend(readers.iter().flat_map(Reader::consumers));
        all.append(&mut readers);
    }
    all
}

fn group(mut readers: Vec<Reader<'_>>) -> IndexMap<String, Queue<'_>> {
    // The names must not depend on which process reported last.
    readers.sort_by_cached_key(|it| (it.name, it.queue(), it.consumers()));
    let mut queues = IndexMap::<_, Queue<'_>>::new();
    for reader in readers {
        let mut known = queues.values_mut();
        if let Some(queue) =
            known.find(|queue| queue.0.iter().any(|it| it.shares_queue_with(&reader)))
        {
            queue.0.push(reader);
            continue;
        }
        let (mut key, mut number) = (reader.name.to_owned(), 1);
        while queues.contains_key(&key) {
            number += 1;
            key = format!("{} ({number})", reader.name);
        }
        queues.insert(key, Queue(vec![reader]));
    }
    queues
}
