//! How long finished rows are kept, and how they are purged.

use std::time::Duration;

use crate::wording::{format_duration, out_of_range};

pub(crate) const MIN_RETENTION: Duration = Duration::from_secs(60);
pub(crate) const MAX_RETENTION: Duration = Duration::from_hours(36_525 * 24);

/// The most partitions that one consumer's retention may span. Each is a table, which `build()` may have to create.
const MAX_PARTITIONS: u32 = 1000;

/// Settings for how long finished rows are kept, and how they are deleted. Pass them to [`InboxBuilder::retention`].
///
/// The purge never deletes dead letters, waiting or unsent messages, or the claims that these need. A [`Duration`]
/// converts into the default retention with that time for [processed](Self::processed) messages.
///
/// `build()` records these times for each of the inbox's consumers, and every purge uses the records. A longer time
/// applies immediately, and a shorter one only after [`Admin::reset_retention`](crate::admin::Admin::reset_retention).
///
/// # Examples
///
/// ```
/// use std::time::Duration;
///
/// use inbox_runtime::config::Retention;
///
/// const DAY: Duration = Duration::from_secs(24 * 60 * 60);
///
/// let retention = Retention::default().processed(30 * DAY).stored(2 * DAY);
/// ```
///
/// [`InboxBuilder::retention`]: crate::InboxBuilder::retention
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Retention {
    pub(crate) processed: Duration,
    pub(crate) stored: Duration,
    pub(crate) sent: Duration,
    pub(crate) purge: Option<PurgePolicy>,
    pub(crate) partitions: Option<Partitions>,
}

impl Default for Retention {
    fn default() -> Self {
        Self {
            // With its defaults, Kafka keeps a record for up to 14 days.
            processed: Duration::from_hours(15 * 24),
            stored: Duration::from_hours(7 * 24),
            sent: Duration::from_hours(24),
            purge: Some(PurgePolicy::default()),
            partitions: None,
        }
    }
}

impl From<Duration> for Retention {
    fn from(processed: Duration) -> Self {
        Self::default().processed(processed)
    }
}

impl Retention {
    /// Keeps every row.
    ///
    /// This process does not purge. It records a retention of 100 years for its consumers, so other processes and the
    /// CLI's `inbox purge` keep their rows too.
    ///
    /// # Examples
    ///
    /// ```
    /// # fn example<Db: inbox_runtime::InboxDatabase>(builder: inbox_runtime::InboxBuilder<Db>) {
    /// let builder = builder.retention(inbox_runtime::config::Retention::forever());
    /// # }
    /// ```
    #[must_use]
    pub const fn forever() -> Self {
        Self {
            processed: MAX_RETENTION,
            stored: MAX_RETENTION,
            sent: MAX_RETENTION,
            purge: None,
            partitions: None,
        }
    }

    /// Sets how long a processed message is remembered, from 1 minute to 100 years. Defaults to 15 days.
    ///
    /// **A message that is delivered again after this time is processed again.** The time must therefore exceed the
    /// [redelivery window](crate::SourceConfig::redelivery_window) of every source by at least an hour. Attempt counts
    /// expire after the same time. The results of steps do too, unless their message can still run again.
    ///
    /// A handler with `created_at` dead-letters such a message instead, so it can have a shorter retention.
    ///
    /// # Examples
    ///
    /// ```
    /// # use std::time::Duration;
    /// let retention = inbox_runtime::config::Retention::default().processed(Duration::from_hours(30 * 24));
    /// ```
    #[must_use]
    pub const fn processed(mut self, time: Duration) -> Self {
        self.processed = time;
        self
    }

    /// Sets how long a finished stored message is kept for reruns, from zero to 100 years. Defaults to 7 days.
    ///
    /// Its claim is kept for the [processed](Self::processed) time, so a short time does not let duplicates through.
    /// A replayed dead letter also loses its payload, headers and error text this long after its replay, and an
    /// inline message that was parked with its ordering key keeps its row for as long.
    ///
    /// # Examples
    ///
    /// ```
    /// # use std::time::Duration;
    /// let retention = inbox_runtime::config::Retention::default().stored(Duration::from_hours(48));
    /// ```
    #[must_use]
    pub const fn stored(mut self, time: Duration) -> Self {
        self.stored = time;
        self
    }

    /// Sets how long a sent message stays in the outbox, from zero to 100 years. Defaults to 1 day.
    ///
    /// A [resend](crate::admin::Outbox::resend) reaches back this far, so keep it shorter than the retention of the
    /// receivers' claims. Only a process with a relay uses this setting.
    ///
    /// # Examples
    ///
    /// ```
    /// # use std::time::Duration;
    /// let retention = inbox_runtime::config::Retention::default().sent(Duration::from_hours(1));
    /// ```
    #[must_use]
    pub const fn sent(mut self, time: Duration) -> Self {
        self.sent = time;
        self
    }

    /// Partitions claims by their message's creation time, so that the purge drops tables instead of deleting rows.
    ///
    /// This applies to the consumers whose handlers have `created_at`, and requires PostgreSQL 14 or later. By default,
    /// claims are not partitioned. The [processed](Self::processed) time may span up to 1,000 partitions.
    ///
    /// A new consumer is partitioned immediately, and one that has run before only after
    /// [`Admin::start_partitioning`](crate::admin::Admin::start_partitioning). It stays partitioned if you remove this
    /// setting.
    ///
    /// # Examples
    ///
    /// ```
    /// use inbox_runtime::config::{Partitions, Retention};
    ///
    /// let retention = Retention::default().partitioned(Partitions::Daily);
    /// ```
    #[must_use]
    pub const fn partitioned(mut self, partitions: Partitions) -> Self {
        self.partitions = Some(partitions);
        self
    }

    /// Sets the pace of this process's purge, or disables it with `None`. Defaults to [`PurgePolicy::default`].
    ///
    /// Processes take turns, and each run covers all consumers, according to each one's recorded retention. With
    /// `None`, this process takes no turn, and the tables grow unless another process or `inbox purge` deletes the
    /// expired rows.
    ///
    /// # Examples
    ///
    /// ```
    /// // A scheduled job runs `inbox purge` instead.
    /// let retention = inbox_runtime::config::Retention::default().purge(None);
    /// ```
    #[must_use]
    pub fn purge(mut self, policy: impl Into<Option<PurgePolicy>>) -> Self {
        self.purge = policy.into();
        self
    }

    /// Returns one message for each value that is out of range.
    pub(crate) fn problems(&self) -> Vec<String> {
        let mut problems = Vec::from_iter(self.purge.iter().flat_map(PurgePolicy::problems));
        if let Some(partitions) = self.partitions
            && self.processed > partitions.period() * MAX_PARTITIONS
        {
            problems.push(format!(
"a retention of {} needs more than {MAX_PARTITIONS} partitions with `Partitions::{partitions:?}`; shorten \
                 it to {}, or use longer partitions or none",
format_duration(self.processed), format_duration(partitions.period() * MAX_PARTITIONS),
));
        }
        for (name, time, min) in [
            ("retention", self.processed, MIN_RETENTION),
            ("Retention::stored", self.stored, Duration::ZERO),
            ("Retention::sent", self.sent, Duration::ZERO),
        ] {
            if !(min..=MAX_RETENTION).contains(&time) {
                problems.push(format!(
                    "{name}({}) must be between {min:?} and 100 years; `Retention::forever()` keeps everything",
                    format_duration(time)
                ));
            }
        }
        problems
    }
}

/// The period of creation times that one partition of claims covers. Pass it to [`Retention::partitioned`].
///
/// A claim is kept for up to one period longer than the retention. Changing the period affects only new partitions.
///
#[doc = include_str!("../../docs/guide-links.md")]
#[cfg_attr(any(not(doctest), feature = "postgres"), doc = include_str!("../../docs/reference/partitions.md"))]
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum Partitions {
    /// One partition per hour.
    Hourly,
    /// One partition per day, starting at midnight UTC.
    Daily,
}

impl Partitions {
    pub(crate) const fn period(self) -> Duration {
        Duration::from_hours(match self {
            Self::Hourly => 1,
            Self::Daily => 24,
        })
    }
}

/// Settings for the pace at which the purge deletes expired rows. Pass them to [`Retention::purge`].
///
/// Each batch is one short transaction. The pause between batches matters more than their size: without it, the purge
/// slows down the claims of new messages.
///
/// # Examples
///
/// ```
/// # use std::time::Duration;
/// use inbox_runtime::config::{PurgePolicy, Retention};
///
/// let gentle = PurgePolicy::default().rows(1000).pause(Duration::from_millis(500));
/// let retention = Retention::default().purge(gentle);
/// ```
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PurgePolicy {
    pub(crate) rows: u32,
    pub(crate) pause: Duration,
    pub(crate) interval: Duration,
}

impl Default for PurgePolicy {
    fn default() -> Self {
        Self {
            rows: 5000,
            pause: Duration::from_millis(100),
            interval: Duration::from_secs(60),
        }
    }
}

impl PurgePolicy {
    /// Sets the maximum number of rows that the purge deletes per batch, from 1 to 100,000. Defaults to 5,000.
    ///
    /// # Examples
    ///
    /// ```
    /// let policy = inbox_runtime::config::PurgePolicy::default().rows(1000);
    /// ```
    #[must_use]
    pub const fn rows(mut self, rows: u32) -> Self {
        self.rows = rows;
        self
    }

    /// Sets the pause between the purge's batches of deletes, from 1 millisecond to 10 minutes. Defaults to 100
    /// milliseconds.
    ///
    /// # Examples
    ///
    /// ```
    /// # use std::time::Duration;
    /// let policy = inbox_runtime::config::PurgePolicy::default().pause(Duration::from_millis(500));
    /// ```
    #[must_use]
    pub const fn pause(mut self, pause: Duration) -> Self {
        self.pause = pause;
        self
    }

    /// Sets the time between runs, from 1 second to 1 day, with 10% jitter. Defaults to 1 minute.
    ///
    /// The first run starts after 10% to 20% of the interval, and a run ends when no expired rows are left. Processes
    /// with the same interval take turns, so a process skips its run if another one has just purged.
    ///
    /// # Examples
    ///
    /// ```
    /// # use std::time::Duration;
    /// let policy = inbox_runtime::config::PurgePolicy::default().interval(Duration::from_mins(10));
    /// ```
    #[must_use]
    pub const fn interval(mut self, interval: Duration) -> Self {
        self.interval = interval;
        self
    }

    /// Returns one message for each value that is out of range.
    fn problems(&self) -> Vec<String> {
        let mut problems = Vec::new();
        if !(1..=100_000).contains(&self.rows) {
            problems.push(format!(
                "purge: rows({}) must be between 1 and 100000",
                self.rows
            ));
        }
        let (ms, minutes) = (Duration::from_millis, Duration::from_mins);
        problems.extend(out_of_range("purge: pause", self.pause, ms(1), minutes(10)));
        problems.extend(out_of_range(
            "purge: interval",
            self.interval,
            ms(1000),
            minutes(24 * 60),
        ));
        problems
    }

    pub(crate) fn first_wait(&self) -> Duration {
        self.interval.mul_f64(0.1 + 0.1 * fastrand::f64())
    }

    /// Returns how long a run keeps other processes from starting one. It ends before the same process's next run.
    pub(crate) fn turn_time(&self) -> Duration {
        self.interval.mul_f64(0.85)
    }

    pub(crate) fn next_wait(&self) -> Duration {
        self.interval.mul_f64(0.9 + 0.2 * fastrand::f64())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn implausible_sizes_are_reported() {
        let policy = PurgePolicy::default();
        assert!(policy.problems().is_empty());
        for (policy, word) in [
            (policy.rows(0), "rows(0)"),
            (policy.rows(100_001), "rows(100001)"),
            (policy.pause(Duration::ZERO), "pause(0ns)"),
            (policy.pause(Duration::MAX), "pause("),
            (policy.interval(Duration::ZERO), "interval(0ns)"),
            (policy.interval(Duration::MAX), "interval("),
        ] {
            let problems = policy.problems();
            assert!(
                problems.len() == 1 && problems[0].contains(word),
                "{problems:?}"
            );
        }
    }

    #[test]
    fn purges_of_many_processes_are_spread_out() {
        let policy = PurgePolicy::default();
        for _ in 0..200 {
            let (first, next) = (policy.first_wait(), policy.next_wait());
            assert!((6..=12).contains(&first.as_secs()), "{first:?}");
            assert!((54..=66).contains(&next.as_secs()), "{next:?}");
        }
    }
}
