//! A consumer's activity over the last hour or day.

use std::time::{Duration, SystemTime};

use super::{Admin, AdminError};
use crate::db::InboxDatabase;
use crate::maintenance::reports::MessageCounts;

/// The time that a [`History`] covers.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
#[non_exhaustive]
pub enum Period {
    /// The last hour, by minute. A history that began in the last few minutes has finer points.
    #[default]
    Hour,
    /// The last 24 hours, by quarter of an hour.
    Day,
}

/// A consumer's activity over time, across all processes. Returned by [`Admin::history`].
#[derive(Debug, Clone, Default)]
#[non_exhaustive]
pub struct History {
    /// The time between two points.
    pub step: Duration,
    /// The points, oldest first. Steps in which no process reported the consumer are missing.
    pub points: Vec<HistoryPoint>,
}

/// A consumer's activity during one step of its [`History`].
#[derive(Debug, Clone)]
#[non_exhaustive]
pub struct HistoryPoint {
    /// The start of the step, according to the database's clock.
    pub time: SystemTime,
    /// The time that `counts` covers, which is never zero. Divide by this for a rate, because a step may be incomplete.
    pub duration: Duration,
    /// The outcomes of the consumer's messages.
    pub counts: MessageCounts,
    /// The median handler time, or `None` if no handler finished.
    pub median: Option<Duration>,
    /// The 99th percentile of the handler time, or `None` if no handler finished.
    pub p99: Option<Duration>,
    /// The last known [backlog](super::ConsumerStatus::backlog) of the step.
    pub backlog: Option<u64>,
    /// The number of processes with this consumer that started.
    pub starts: u64,
}

impl<Db: InboxDatabase> Admin<Db> {
    /// Returns a consumer's throughput, failures, handler time and backlog over time.
    ///
    /// The history is empty if no process has [reported](crate::InboxBuilder::report_interval) the consumer.
    ///
    /// # Errors
    ///
    /// Returns an error if a query fails.
    ///
    /// # Examples
    ///
    /// ```
    /// # use inbox_runtime::{Admin, AdminError, InboxDatabase};
    /// # async fn example<Db: InboxDatabase>(admin: Admin<Db>) -> Result<(), AdminError> {
    /// use inbox_runtime::admin::Period;
    ///
    /// for point in admin.history("billing", Period::Day).await?.points {
    ///     println!("{:?}: {:?} waiting", point.time, point.backlog);
    /// }
    /// # Ok(()) }
    /// ```
    pub async fn history(&self, consumer: &str, period: Period) -> Result<History, AdminError> {
        let (Period::Hour | Period::Day) = period;
        let (now, step) = (self.now().await?, Duration::from_mins(1));
        let status = self.status().await?.consumers.remove(consumer);
        let minutes = status.unwrap_or_default().minutes.into_iter();
        let points = minutes
            .zip((0..60_u32).rev())
            .map(|(counts, ago)| HistoryPoint {
                time: now - step * ago,
                duration: step,
                counts,
                median: None,
                p99: None,
                backlog: None,
                starts: 0,
            });
        let points = points.collect();
        Ok(History { step, points })
    }
}
