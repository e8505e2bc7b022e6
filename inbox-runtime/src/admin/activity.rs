//! The current state, backlog and speed of each consumer and source.

use std::time::Duration;

use crate::maintenance::estimate::CatchUp;
use crate::maintenance::reports::MessageCounts;
use crate::observe::LastError;
use crate::settings::Subscription;

/// The activity of one consumer across all processes.
///
/// Rates and handler times cover the last twelve [reports](crate::InboxBuilder::report_interval), which is a minute by
/// default.
///
/// # Examples
///
/// ```
/// # use inbox_runtime::{Admin, AdminError, InboxDatabase};
/// # async fn example<Db: InboxDatabase>(admin: Admin<Db>) -> Result<(), AdminError> {
/// for (name, consumer) in admin.status().await?.consumers {
///     println!("{name}: {:.1} messages per second", consumer.per_second);
/// }
/// # Ok(()) }
/// ```
#[derive(Debug, Clone, Default)]
#[non_exhaustive]
pub struct ConsumerStatus {
    /// The consumer's state in a word.
    pub state: ConsumerState,
    /// The number of processes that are running this consumer.
    pub processes: u64,
    /// The messages that wait in the consumer's [`sources`](Self::sources), plus those that are [`due`](Self::due).
    ///
    /// A source's count includes the types that only other consumers take. If a count is unknown, this is the sum of
    /// the others, or `None` if that is zero.
    pub backlog: Option<u64>,
    /// Whether more than `backlog` may be waiting, because a count is unknown or has reached its limit.
    pub is_backlog_partial: bool,
    /// The stored and parked messages that are due. Delayed messages do not count.
    pub due: u64,
    /// The throughput, in messages processed per second.
    pub per_second: f64,
    /// The median handler time, or `None` if no handler has finished recently.
    pub median: Option<Duration>,
    /// The 99th percentile of the handler time, or `None` if no handler has finished recently.
    pub p99: Option<Duration>,
    /// How busy the consumer keeps the workers that it may use, from 0 to 1, or `None` if it is not running.
    pub utilization: Option<f64>,
    /// The estimated time until the backlog is gone.
    pub catch_up: CatchUp,
    /// The latest failure in any process that reported in the last hour.
    pub last_error: Option<LastError>,
    /// The sources and message types that the consumer takes.
    pub subscriptions: Vec<Subscription>,
    /// The keys of the consumer's sources in [`Status::sources`](super::Status::sources).
    pub sources: Vec<String>,
    /// The counts for each of the last 60 minutes. The last one is the current minute.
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
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
#[non_exhaustive]
pub enum ConsumerState {
    /// An operator has [paused](crate::Admin::pause) the consumer.
    Paused,
    /// No process is running the consumer.
    #[default]
    NotRunning,
    /// The [circuit breaker](crate::CircuitBreaker) of one of its handlers is open in at least one process.
    BreakerOpen,
    /// The consumer is [behind](crate::monitor::AlertKind::Behind).
    Behind,
    /// The consumer is running.
    Running,
}

/// The state of one queue, consumer group or other source, across all processes that read it.
///
/// # Examples
///
/// ```
/// # use inbox_runtime::{Admin, AdminError, InboxDatabase};
/// # async fn example<Db: InboxDatabase>(admin: Admin<Db>) -> Result<(), AdminError> {
/// for (name, source) in admin.status().await?.sources {
///     println!("{name}: {:?} waiting", source.backlog);
/// }
/// # Ok(()) }
/// ```
#[derive(Debug, Clone, Default)]
#[non_exhaustive]
pub struct SourceStatus {
    /// The broker's count of waiting messages, or `None` if the broker does not tell or the last count is stale.
    pub backlog: Option<u64>,
    /// The deliveries per second, including duplicates and ignored messages.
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
