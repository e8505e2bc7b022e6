//! The documents in `inbox_reports`. Other versions read them too, so fields are only added.

use std::collections::BTreeSet;
use std::time::{Duration, SystemTime};

use indexmap::IndexMap;
use serde::{Deserialize, Serialize};

use crate::db::{Report, Subscriptions, TableSize, Timestamped};
use crate::observe::{
    AgeReport, Alert, Counts, Histogram, IgnoredMessages, LastError, RejectedRequests,
};
use crate::settings::Subscription;

/// One process's latest report.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct ProcessReport {
    pub(crate) process: String,
    pub(crate) uptime: Duration,
    pub(crate) limits: Limits,
    /// The time until the next report, or `None` if the process has stopped.
    pub(crate) next_in: Option<Duration>,
    /// Whether each source is up.
    pub(crate) sources: IndexMap<String, bool>,
    pub(crate) namespace: Option<String>,
    /// Whether the process sends to a broker.
    pub(crate) has_relay: bool,
    /// `None` if the process does not purge.
    pub(crate) purge_interval: Option<Duration>,
    pub(crate) alerts: Vec<Alert>,
    /// Messages without a handler are listed under an empty name.
    pub(crate) consumers: IndexMap<String, ConsumerReport>,
    pub(crate) backlogs: IndexMap<String, SourceReport>,
    /// The number of deliveries for each subscription since the process started.
    pub(crate) subscriptions: Vec<(Subscription, u64)>,
    pub(crate) handlers: Vec<RegisteredHandler>,
    pub(crate) ignored: Vec<IgnoredMessages>,
    pub(crate) rejected: Vec<RejectedRequests>,
    /// The subscriptions of inline handlers.
    pub(crate) inline: BTreeSet<Subscription>,
    /// The sources that stay open during a pause, because their peer is a sender.
    pub(crate) senders: BTreeSet<String>,
    /// The waiting messages that the process takes.
    pub(crate) leases: Vec<Subscriptions>,
    /// The [queue name](inbox_core::adapter::Source::queue_name) of each source that has one.
    pub(crate) queues: IndexMap<String, String>,
    /// The subscriptions of other builds for which the process keeps messages.
    pub(crate) keeps: BTreeSet<Subscription>,
    pub(crate) rate_limits: IndexMap<String, RateLimitReport>,
}

/// One rate limit in one process.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct RateLimitReport {
    pub(crate) rate: String,
    /// The calls of each consumer, over the last [window](Limits::window).
    pub(crate) per_second: IndexMap<String, f64>,
}

impl ProcessReport {
    /// How long a report is kept.
    pub(crate) const LIFETIME: Duration = Duration::from_hours(1);

    /// Returns the subscriptions to a source that the process receives from.
    pub(crate) fn subscriptions_to(&self, source: &str) -> impl Iterator<Item = &Subscription> {
        let all = self.subscriptions.iter().map(|(it, _)| it);
        all.filter(move |it| {
            it.source.as_deref() == Some(source) && self.sources.contains_key(source)
        })
    }
}

impl Report for ProcessReport {
    const KIND: &'static str = "process";
}

impl Timestamped<ProcessReport> {
    /// Returns `true` if the process has neither stopped nor missed its reports.
    pub(crate) fn is_running(&self, now: SystemTime) -> bool {
        let max_age = |next: Duration| next.saturating_mul(3).max(Duration::from_secs(30));
        self.report
            .next_in
            .is_some_and(|next| self.age(now) <= max_age(next))
    }

    /// Returns `true` if the process has stopped reporting without a shutdown.
    pub(crate) fn is_silent(&self, now: SystemTime) -> bool {
        self.report.next_in.is_some() && !self.is_running(now)
    }

    /// Returns `true` if the process has stopped so recently that no message can have waited too long since.
    pub(crate) fn has_just_stopped(&self, now: SystemTime) -> bool {
        self.report.next_in.is_none() && self.age(now) < self.report.limits.behind_threshold
    }
}

impl<R> Timestamped<R> {
    /// A report from the future ages too, or a killed process would seem to run after the clock was set back.
    pub(crate) fn age(&self, now: SystemTime) -> Duration {
        now.duration_since(self.written_at)
            .unwrap_or_else(|ahead| ahead.duration())
    }
}

/// Returns the time between two readings of the database's clock, or zero if it went back.
pub(crate) fn elapsed(from: SystemTime, to: SystemTime) -> Duration {
    to.duration_since(from).unwrap_or_default()
}

/// One consumer in one process. The rates, times and utilization cover the last [window](Limits::window).
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct ConsumerReport {
    /// The totals since the process started.
    pub(crate) totals: Totals,
    pub(crate) processed_per_second: f64,
    /// Also counts duplicates and dead letters.
    pub(crate) finished_per_second: f64,
    pub(crate) handler_times: Histogram,
    /// The handlers that were active, by their [name and place](crate::observe::Subject::handler).
    pub(crate) handlers: IndexMap<String, HandlerReport>,
    pub(crate) utilization: f64,
    pub(crate) last_error: Option<LastError>,
    #[serde(rename = "held")]
    pub(crate) ages: AgeReport,
}

/// One handler of one process, whether or not it has been active.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct RegisteredHandler {
    pub(crate) consumer: String,
    /// Its [name and place](crate::observe::Subject::handler).
    pub(crate) name: String,
    /// Its `from` and `on` options. An empty list takes everything.
    pub(crate) sources: Vec<String>,
    pub(crate) types: Vec<String>,
    /// The time since it got a message, if it has.
    pub(crate) idle_for: Option<Duration>,
}

/// One handler over a period of time.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct HandlerReport {
    pub(crate) counts: MessageCounts,
    /// The number of calls that have ended, and the sum of their times.
    pub(crate) calls: u64,
    pub(crate) time: Duration,
    /// How long it occupied workers, including claims, commits and unfinished calls.
    pub(crate) busy: Duration,
}

impl HandlerReport {
    pub(super) const fn since(&self, earlier: &Self) -> Self {
        Self {
            counts: self.counts.since(earlier.counts),
            calls: self.calls.saturating_sub(earlier.calls),
            time: self.time.saturating_sub(earlier.time),
            busy: self.busy.saturating_sub(earlier.busy),
        }
    }

    pub(super) const fn add(&mut self, more: &Self) {
        self.counts.add(more.counts);
        self.calls = self.calls.saturating_add(more.calls);
        self.time = self.time.saturating_add(more.time);
        self.busy = self.busy.saturating_add(more.busy);
    }
}

/// One source in one process.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct SourceReport {
    pub(crate) has_queue: bool,
    /// The broker's count for the whole queue.
    pub(crate) at_broker: Option<u64>,
    pub(crate) count_age: Duration,
    /// The unsettled deliveries that `at_broker` does not include.
    pub(crate) prefetched: u64,
    pub(crate) unsettled: u64,
    /// The deliveries that were settled per second during the last [window](Limits::window).
    pub(crate) per_second: f64,
}

/// The figures that add up across processes and over time.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Totals {
    pub(crate) counts: MessageCounts,
    pub(crate) handler_times: Histogram,
}

impl Totals {
    pub(super) fn since(&self, earlier: &Self) -> Self {
        Self {
            counts: self.counts.since(earlier.counts),
            handler_times: self.handler_times.since(&earlier.handler_times),
        }
    }

    pub(super) fn add(&mut self, more: &Self) {
        self.counts.add(more.counts);
        self.handler_times.add(&more.handler_times);
    }
}

/// A process's settings for the estimates.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct Limits {
    pub(crate) behind_threshold: Duration,
    /// The time over which rates are averaged. The alert waits as long, because until then the rate of a burst includes
    /// the idle time before it.
    pub(crate) window: Duration,
}

impl Limits {
    /// Returns the age at which a verdict proves nothing. A process that dies during its turn delays the next one by up
    /// to a minute, which must not raise an alert.
    pub(crate) fn verdict_lifetime(&self) -> Duration {
        self.window.saturating_mul(2).max(Duration::from_mins(2))
    }
}

/// The outcomes of a consumer's messages over a period of time.
///
/// # Examples
///
/// ```
/// # use inbox_runtime::admin::{Admin, AdminError};
/// # use inbox_runtime::InboxDatabase;
/// # async fn example<Db: InboxDatabase>(admin: Admin<Db>) -> Result<(), AdminError> {
/// for (name, consumer) in admin.status().await?.consumers {
///     let counts = consumer.last_hour();
///     println!("{name}: {} processed, {} failures", counts.processed, counts.failures);
/// }
/// # Ok(()) }
/// ```
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct MessageCounts {
    /// Messages that were processed.
    pub processed: u64,
    /// Deliveries that were duplicates.
    pub duplicates: u64,
    /// Attempts that failed.
    pub failures: u64,
    /// Messages that were dead-lettered.
    pub dead_letters: u64,
}

impl MessageCounts {
    pub(super) const fn of(counts: &Counts) -> Self {
        Self {
            processed: counts.processed,
            duplicates: counts.duplicates,
            failures: counts.failures,
            dead_letters: counts.dead_letters,
        }
    }

    pub(super) const fn since(self, earlier: Self) -> Self {
        Self {
            processed: self.processed.saturating_sub(earlier.processed),
            duplicates: self.duplicates.saturating_sub(earlier.duplicates),
            failures: self.failures.saturating_sub(earlier.failures),
            dead_letters: self.dead_letters.saturating_sub(earlier.dead_letters),
        }
    }

    pub(crate) const fn add(&mut self, more: Self) {
        self.processed = self.processed.saturating_add(more.processed);
        self.duplicates = self.duplicates.saturating_add(more.duplicates);
        self.failures = self.failures.saturating_add(more.failures);
        self.dead_letters = self.dead_letters.saturating_add(more.dead_letters);
    }
}

/// The last measurement of the tables.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct TablesReport {
    pub(crate) tables: Vec<TableSize>,
}

impl TablesReport {
    /// How long a measurement is used.
    pub(crate) const LIFETIME: Duration = Duration::from_mins(10);
}

impl Report for TablesReport {
    const KIND: &'static str = "tables";
}
