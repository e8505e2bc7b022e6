//! A consumer's activity over the last hour or day.

use std::time::{Duration, SystemTime};

use super::{Admin, AdminError, Role};
use crate::db::{InboxDatabase, ReportRows, Timestamped};
use crate::reports::documents::{MessageCounts, ProcessReport, elapsed};
use crate::reports::history::{Bucket, Checkpoint, Resolution};

/// The time that a [`History`] covers. A history that has only just begun has finer points.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
#[non_exhaustive]
pub enum Period {
    /// The last hour, by minute.
    #[default]
    Hour,
    /// The last 24 hours, by quarter of an hour.
    Day,
}

/// A consumer's activity over time, across all processes. Returned by [`Admin::history`].
#[derive(Debug, Clone, Default, serde::Serialize)]
#[non_exhaustive]
pub struct History {
    /// The time between two points.
    #[serde(with = "crate::serde_time")]
    pub step: Duration,
    /// The points, oldest first. Steps in which no process reported the consumer are missing.
    pub points: Vec<HistoryPoint>,
}

/// A consumer's activity during one step of its [`History`].
#[derive(Debug, Clone, serde::Serialize)]
#[non_exhaustive]
pub struct HistoryPoint {
    /// The start of the step, according to the database's clock.
    #[serde(with = "crate::serde_time")]
    pub time: SystemTime,
    /// The time that `counts` covers, which is never zero. Divide by this for a rate, because a step may be incomplete.
    #[serde(with = "crate::serde_time")]
    pub duration: Duration,
    /// The outcomes of the consumer's messages.
    pub counts: MessageCounts,
    /// The median handler time, or `None` if no handler finished.
    #[serde(with = "crate::serde_time")]
    pub median: Option<Duration>,
    /// The 99th percentile of the handler time, or `None` if no handler finished.
    #[serde(with = "crate::serde_time")]
    pub p99: Option<Duration>,
    /// The last known [backlog](super::ConsumerStatus::backlog) of the step.
    pub backlog: Option<u64>,
    /// The number of processes with this consumer that started.
    pub starts: u64,
}

impl<Db: InboxDatabase, R: Role> Admin<Db, R> {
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
    /// # use inbox_runtime::admin::{Admin, AdminError};
    /// # use inbox_runtime::InboxDatabase;
    /// # async fn example<Db: InboxDatabase>(admin: Admin<Db>) -> Result<(), AdminError> {
    /// use inbox_runtime::admin::Period;
    ///
    /// for point in admin.history("billing", Period::Day).await?.points {
    ///     println!("{:?}: a backlog of {:?}", point.time, point.backlog);
    /// }
    /// # Ok(()) }
    /// ```
    pub async fn history(&self, consumer: &str, period: Period) -> Result<History, AdminError> {
        let (now, reports) = (self.now().await?, self.reports(u32::MAX).await?);
        let resolutions: &[_] = match period {
            Period::Hour => &[Resolution::Minute, Resolution::Seconds],
            Period::Day => &[Resolution::Quarter, Resolution::Minute, Resolution::Seconds],
        };
        let mut history = History::default();
        for &resolution in resolutions {
            // Use the finest resolution that reaches back to the first point.
            let first = history.points.first();
            if first.is_some_and(|it| elapsed(it.time, now) >= resolution.retention()) {
                break;
            }
            let buckets = self.buckets(resolution, &reports, now).await?;
            history = History {
                step: resolution.step(),
                points: buckets
                    .iter()
                    .filter_map(|it| point(it, consumer))
                    .collect(),
            };
        }
        Ok(history)
    }

    /// Returns the buckets of one resolution, oldest first. They include the `reports` that no process has merged yet.
    pub(super) async fn buckets(
        &self,
        resolution: Resolution,
        reports: &[Timestamped<ProcessReport>],
        now: SystemTime,
    ) -> Result<Vec<Bucket>, AdminError> {
        let mut checkpoint: Checkpoint = self.latest_report().await?;
        let expired = now - resolution.retention();
        // Later rows were written after this checkpoint, and would repeat what is merged below.
        let open = checkpoint
            .open
            .get(&resolution)
            .map_or(expired, |it| it.start);
        let reading = self.read(|conn, statements| {
            Box::pin(async move {
                let [after, before] = [expired, open].map(|time| resolution.row_name(time));
                ReportRows::<Db>::new(conn, *statements)
                    .between::<Bucket>(&after, &before)
                    .await
            })
        });
        let mut buckets = Vec::from_iter(reading.await?.into_iter().map(|it| it.report));
        buckets.extend(checkpoint.merge(reports));
        buckets.extend(checkpoint.open.into_values());
        buckets.retain(|it| it.resolution == resolution && it.start > expired);
        Ok(buckets)
    }
}

fn point(bucket: &Bucket, consumer: &str) -> Option<HistoryPoint> {
    let point = bucket.consumers.get(consumer)?;
    Some(HistoryPoint {
        time: bucket.start,
        duration: point.duration.max(Duration::from_secs(1)),
        counts: point.totals.counts,
        median: point.totals.handler_times.percentile(50),
        p99: point.totals.handler_times.percentile(99),
        backlog: point.backlog,
        starts: point.starts,
    })
}
