//! The current state, backlog and speed of each consumer and source.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, SystemTime};

use super::behind::explain_behind;
use super::handlers::HandlerStatus;
use super::{Admin, AdminError, Role};
use crate::db::{InboxDatabase, RowCounts, Timestamped};
use crate::observe::{AlertKind, LastError};
use crate::reports::documents::{MessageCounts, ProcessReport, elapsed};
use crate::reports::estimate::Trends;
use crate::reports::fleet::{Fleet, Queue};
use crate::reports::history::{Bucket, Resolution};
use crate::settings::Subscription;

/// The activity of one consumer across all processes.
///
/// Rates and handler times cover the last twelve [reports](crate::InboxBuilder::report_interval), which is a minute by
/// default.
///
/// # Examples
///
/// ```
/// # use inbox_runtime::admin::{Admin, AdminError};
/// # use inbox_runtime::InboxDatabase;
/// # async fn example<Db: InboxDatabase>(admin: Admin<Db>) -> Result<(), AdminError> {
/// for (name, consumer) in admin.status().await?.consumers {
///     println!("{name}: {:.1} messages per second", consumer.per_second);
/// }
/// # Ok(()) }
/// ```
#[derive(Debug, Clone, Default, serde::Serialize)]
#[non_exhaustive]
pub struct ConsumerStatus {
    /// The consumer's state in a word.
    pub state: ConsumerState,
    /// The paused consumers that stop this one too, because they close a source that it shares with them.
    pub stopped_by: Vec<String>,
    /// The number of processes that are running this consumer.
    pub processes: u64,
    /// The age of the oldest unfinished message. It is zero if there is none, and `None` if no running process reports
    /// the consumer and none of its messages is in the database.
    ///
    /// It counts from when the inbox received the message, or from when it was scheduled for or replayed. It is a lower
    /// bound that leaves out dead letters, and messages that the inbox has not received. It includes deliberate waits,
    /// so an old message is not always [overdue](crate::InboxBuilder::behind_threshold).
    #[serde(with = "crate::serde_time")]
    pub oldest: Option<Duration>,
    /// The messages that wait in the consumer's [`sources`](Self::sources), plus those that are [`due`](Self::due) or
    /// running.
    ///
    /// A source's count includes the types that only other consumers take. If a count is unknown, this is the sum of
    /// the others, or `None` if that is zero.
    pub backlog: Option<u64>,
    /// Whether the backlog may be larger than `backlog`, because a count is unknown or has reached its limit.
    pub is_backlog_partial: bool,
    /// The stored and parked messages that are due, or wait for a rate limit. Other delayed messages do not count.
    pub due: u64,
    /// The messages of [blocked keys](super::BlockedKey). More workers would not help them, so they are no backlog.
    pub blocked: u64,
    /// The throughput, in messages processed per second.
    pub per_second: f64,
    /// The median handler time, or `None` if no handler has finished recently.
    #[serde(with = "crate::serde_time")]
    pub median: Option<Duration>,
    /// The 99th percentile of the handler time, or `None` if no handler has finished recently.
    #[serde(with = "crate::serde_time")]
    pub p99: Option<Duration>,
    /// How busy the consumer keeps the workers that it may use, from 0 to 1, or `None` if it is not running.
    pub utilization: Option<f64>,
    /// The handlers of the running processes, the busiest first.
    pub handlers: Vec<HandlerStatus>,
    /// The latest failure in any process that reported in the last hour.
    pub last_error: Option<LastError>,
    /// The sources and message types that the consumer takes.
    pub subscriptions: Vec<Subscription>,
    /// The keys of the consumer's sources in [`Status::sources`](super::Status::sources).
    pub sources: Vec<String>,
    /// The counts for each of the last 60 minutes. The last one is the current minute.
    #[serde(skip)]
    pub minutes: Vec<MessageCounts>,
}

impl ConsumerStatus {
    /// Returns the sum of [`minutes`](Self::minutes).
    #[must_use]
    pub fn last_hour(&self) -> MessageCounts {
        let mut sum = MessageCounts::default();
        self.minutes.iter().for_each(|minute| sum.add(*minute));
        sum
    }
}

/// The state of a consumer. If several apply, it has the first.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, serde::Serialize)]
#[non_exhaustive]
#[serde(rename_all = "snake_case")]
pub enum ConsumerState {
    /// An operator has [paused](crate::admin::Admin::pause) the consumer.
    Paused,
    /// The consumer's last process has shut down.
    NotRunning,
    /// Its last process has stopped reporting without a shutdown, or none has reported it in the last hour.
    #[default]
    NotReporting,
    /// The [circuit breaker](crate::config::CircuitBreaker) of one of its handlers is open in at least one process.
    BreakerOpen,
    /// One of its handlers is [failing](crate::monitor::AlertKind::Failing) in at least one process.
    Failing,
    /// The consumer is [behind](crate::monitor::AlertKind::Behind).
    Behind,
    /// One of its messages is [overdue](crate::monitor::AlertKind::Overdue).
    Overdue,
    /// The consumer is running.
    Running,
}

/// The state of one queue, consumer group or other source, across all processes that read it.
///
/// # Examples
///
/// ```
/// # use inbox_runtime::admin::{Admin, AdminError};
/// # use inbox_runtime::InboxDatabase;
/// # async fn example<Db: InboxDatabase>(admin: Admin<Db>) -> Result<(), AdminError> {
/// for (name, source) in admin.status().await?.sources {
///     println!("{name}: a backlog of {:?}", source.backlog);
/// }
/// # Ok(()) }
/// ```
#[derive(Debug, Clone, Default, serde::Serialize)]
#[non_exhaustive]
pub struct SourceStatus {
    /// The messages that wait at the broker or are unacknowledged, or `None` if the broker does not tell or the last
    /// count is stale. Zero for a source without a queue, such as a webhook.
    pub backlog: Option<u64>,
    /// The deliveries that are settled per second, including duplicates and ignored messages.
    pub per_second: f64,
    /// A description of the queue and its broker, if the source has one.
    pub queue: Option<String>,
    /// The number of running processes that have this source.
    pub processes: u64,
    /// The number of those processes in which the source is up.
    pub connected: u64,
    /// The names of the source's consumers.
    pub consumers: Vec<String>,
}

/// The parts of a status that come from combining the processes' figures.
#[derive(Default)]
pub(super) struct Activity {
    pub(super) consumers: BTreeMap<String, ConsumerStatus>,
    pub(super) sources: BTreeMap<String, SourceStatus>,
    pub(super) trends: Trends,
    /// The explanation for each consumer that is behind.
    pub(super) behind: BTreeMap<String, String>,
}

impl<Db: InboxDatabase, R: Role> Admin<Db, R> {
    /// `reports` must be sorted newest first.
    pub(super) async fn activity(
        &self,
        reports: &[Timestamped<ProcessReport>],
        counts: &RowCounts,
        paused: &BTreeSet<String>,
        now: SystemTime,
    ) -> Result<Activity, AdminError> {
        let mut trends: Trends = self.latest_report().await?;
        let hour = self.buckets(Resolution::Minute, reports, now).await?;

        let mut fleet = Fleet::new(reports, &counts.backlogs, now);
        for name in paused.iter().chain(counts.oldest.keys()) {
            fleet.consumers.entry(name).or_default();
        }
        let mut activity = Activity::default();
        for (&name, consumer) in &fleet.consumers {
            let is_paused = paused.contains(name);
            let (load, mut trend) = (
                consumer.load(is_paused),
                trends.swap_remove(name).unwrap_or_default(),
            );
            // An old count does not show that the backlog has lasted until now.
            let observed_at = if consumer.stored.due > 0 {
                counts.counted_at
            } else {
                now
            };
            trend.observe(observed_at, load);
            let state = if is_paused {
                ConsumerState::Paused
            } else if consumer.running.is_empty() {
                match reports
                    .iter()
                    .find(|it| it.report.consumers.contains_key(name))
                {
                    Some(last) if !last.is_silent(now) => ConsumerState::NotRunning,
                    _ => ConsumerState::NotReporting,
                }
            } else if consumer.has_alert(name, AlertKind::BreakerOpen) {
                ConsumerState::BreakerOpen
            } else if consumer.has_alert(name, AlertKind::Failing) {
                ConsumerState::Failing
            } else if trend.behind_since().is_some() {
                ConsumerState::Behind
            } else {
                ConsumerState::Running
            };
            let own = reports
                .iter()
                .filter_map(|it| it.report.consumers.get(name));
            let times = consumer.handler_times();
            let status = ConsumerStatus {
                state,
                stopped_by: Vec::new(),
                processes: consumer.running.len() as u64,
                oldest: None,
                backlog: load.backlog(),
                is_backlog_partial: load.is_partial(),
                due: consumer.stored.due,
                blocked: consumer.stored.blocked,
                per_second: consumer.sum(|it| it.processed_per_second),
                median: times.percentile(50),
                p99: times.percentile(99),
                utilization: consumer.utilization(),
                handlers: HandlerStatus::all_of(consumer),
                last_error: own.filter_map(|it| it.last_error.clone()).max(),
                subscriptions: subscriptions(name, reports, now),
                sources: consumer.sources.keys().cloned().collect(),
                minutes: minutes(name, &hour, now),
            };
            if !name.is_empty() || status.last_hour().dead_letters > 0 {
                activity.consumers.insert(name.to_owned(), status);
                let explanation = explain_behind(name, &fleet, &trend, &hour);
                activity
                    .behind
                    .extend(explanation.map(|it| (name.to_owned(), it)));
                activity.trends.insert(name.to_owned(), trend);
            }
        }
        for (name, queue) in &fleet.queues {
            activity
                .sources
                .insert(name.clone(), source_status(queue, now));
        }
        Ok(activity)
    }
}

fn source_status(queue: &Queue<'_>, now: SystemTime) -> SourceStatus {
    let backlog = queue.backlog(now);
    SourceStatus {
        backlog: backlog.count,
        per_second: backlog.per_second,
        queue: queue.description().cloned(),
        processes: queue.running().count() as u64,
        connected: queue.running().filter(|it| it.is_up()).count() as u64,
        consumers: queue.consumers().into_iter().map(str::to_owned).collect(),
    }
}

/// Returns a consumer's subscriptions in the running processes, and in the process that reported it last.
fn subscriptions(
    consumer: &str,
    reports: &[Timestamped<ProcessReport>],
    now: SystemTime,
) -> Vec<Subscription> {
    let mut all = BTreeSet::new();
    for row in reports {
        if all.is_empty() || row.is_running(now) {
            let reported = row.report.subscriptions.iter().map(|(it, _)| it);
            all.extend(reported.filter(|it| it.consumer == consumer));
        }
    }
    all.into_iter().cloned().collect()
}

fn minutes(consumer: &str, hour: &[Bucket], now: SystemTime) -> Vec<MessageCounts> {
    let mut minutes = vec![MessageCounts::default(); 60];
    for bucket in hour {
        let ago = elapsed(bucket.start, now).as_secs() / 60;
        if let Some(point) = bucket.consumers.get(consumer)
            && let Some(minute) = minutes.iter_mut().nth_back(ago as usize)
        {
            minute.add(point.totals.counts);
        }
    }
    minutes
}
