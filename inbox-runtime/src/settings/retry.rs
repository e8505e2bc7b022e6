//! The delays between the attempts of a message.

use std::time::Duration;

use inbox_core::handler::RetryDelays;

use crate::backoff;
use crate::wording::out_of_range;

/// Settings for the delays between the attempts of a message.
///
/// Pass them to [`InboxBuilder::retry`](crate::InboxBuilder::retry).
///
/// The first five delays equal the [first delay](Self::first_delay). After that, each failed attempt makes the delay
/// a quarter longer, up to the [maximum](Self::max_delay). A delay is then about a quarter of all earlier ones
/// together, so after a two-minute outage, messages run again within about 30 seconds. Jitter adds up to 25% to each
/// delay, so that messages that failed together are not retried together.
///
/// # Examples
///
/// ```
/// # use std::time::Duration;
/// let policy = inbox_runtime::config::RetryPolicy::default()
///     .first_delay(Duration::from_millis(200))
///     .max_delay(Duration::from_mins(1));
/// ```
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RetryPolicy {
    pub(crate) first_delay: Duration,
    pub(crate) max_delay: Duration,
    pub(crate) max_delay_in_memory: Duration,
    pub(crate) max_conflict_runs: u32,
}

impl Default for RetryPolicy {
    fn default() -> Self {
        Self {
            first_delay: Duration::from_secs(1),
            max_delay: Duration::from_secs(5 * 60),
            max_delay_in_memory: Duration::from_secs(1),
            max_conflict_runs: 5,
        }
    }
}

impl RetryPolicy {
    /// The upper limit of every delay.
    pub(crate) const DAY: Duration = Duration::from_hours(24);

    /// Sets the initial delay between attempts. Must be above zero. Defaults to 1 second.
    ///
    /// The first five retries use this delay. Later delays grow, up to the [maximum](Self::max_delay).
    ///
    /// # Examples
    ///
    /// ```
    /// # use std::time::Duration;
    /// let policy = inbox_runtime::config::RetryPolicy::default().first_delay(Duration::from_millis(200));
    /// ```
    #[must_use]
    pub const fn first_delay(mut self, delay: Duration) -> Self {
        self.first_delay = delay;
        self
    }

    /// Sets the maximum delay between attempts. Must be between the first delay and 1 day. Defaults to 5 minutes.
    ///
    /// # Examples
    ///
    /// ```
    /// # use std::time::Duration;
    /// let policy = inbox_runtime::config::RetryPolicy::default().max_delay(Duration::from_hours(1));
    /// ```
    #[must_use]
    pub const fn max_delay(mut self, delay: Duration) -> Self {
        self.max_delay = delay;
        self
    }

    /// Sets the maximum delay that a failed message spends in memory.
    ///
    /// Such a message stays unacknowledged and occupies a prefetch slot. For a longer delay, or if more than half of
    /// its source's prefetch is in use, it is parked in `inbox_messages` and acknowledged. Defaults to 1 second, and
    /// must be between 1 millisecond and 1 day.
    ///
    /// # Examples
    ///
    /// ```
    /// # use std::time::Duration;
    /// let policy = inbox_runtime::config::RetryPolicy::default().max_delay_in_memory(Duration::from_secs(5));
    /// ```
    #[must_use]
    pub const fn max_delay_in_memory(mut self, delay: Duration) -> Self {
        self.max_delay_in_memory = delay;
        self
    }

    /// Sets how many times a handler runs in quick succession when its transaction conflicts with another one.
    ///
    /// A conflict is a serialization failure, a deadlock or a busy database. After this many runs, the message waits
    /// for at least the [first delay](Self::first_delay). Conflicts never count as attempts. Defaults to 5, and must be
    /// at least 1.
    ///
    /// # Examples
    ///
    /// ```
    /// let policy = inbox_runtime::config::RetryPolicy::default().max_conflict_runs(10);
    /// ```
    #[must_use]
    pub const fn max_conflict_runs(mut self, runs: u32) -> Self {
        self.max_conflict_runs = runs;
        self
    }

    /// Returns one message for each value that is out of range.
    pub(crate) fn problems(&self) -> Vec<String> {
        let mut problems = Vec::from_iter(self.delay_problem());
        let (in_memory, min) = (self.max_delay_in_memory, Duration::from_millis(1));
        problems.extend(out_of_range(
            "max_delay_in_memory",
            in_memory,
            min,
            Self::DAY,
        ));
        if self.max_conflict_runs == 0 {
            problems.push("max_conflict_runs(0) must be at least 1".to_owned());
        }
        problems
    }

    pub(crate) fn delay_problem(&self) -> Option<String> {
        let (first, max) = (self.first_delay, self.max_delay);
        (first.is_zero() || first > max || max > Self::DAY).then(|| {
            format!(
                "the first retry delay ({first:?}) must be above zero, and the maximum delay ({max:?}) must be \
                 between the first delay and one day"
            )
        })
    }

    /// Overrides the delays with those that a handler sets.
    pub(crate) fn of_handler(mut self, delays: RetryDelays) -> Self {
        self.first_delay = delays.first_delay.unwrap_or(self.first_delay);
        self.max_delay = delays.max_delay.unwrap_or(self.max_delay);
        self
    }

    /// Returns the delay after the n-th counted failure of a handler.
    pub(crate) fn after_failure(&self, failures: u32) -> Duration {
        backoff::gradual(self.first_delay, self.max_delay, failures)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_delay_is_about_a_quarter_of_the_time_spent_failing() {
        let policy = RetryPolicy::default().first_delay(Duration::from_millis(200));
        let mut spent = Duration::ZERO;
        for n in 1..=30 {
            let (delay, quarter) = (policy.after_failure(n), policy.first_delay.max(spent / 4));
            assert!(delay >= policy.first_delay, "{n}: {delay:?}");
            let ratio = delay.div_duration_f64(quarter);
            assert!(
                (0.79..=1.26).contains(&ratio),
                "{n}: {delay:?} after {spent:?}"
            );
            spent += delay;
        }
        assert_eq!(policy.after_failure(u32::MAX), policy.max_delay);
        assert!(
            (0..200)
                .map(|_| policy.after_failure(3))
                .collect::<std::collections::HashSet<_>>()
                .len()
                > 100
        );
    }

    #[test]
    fn unset_handler_options_default_to_the_builder_settings() {
        let policy = RetryPolicy::default()
            .first_delay(Duration::from_secs(2))
            .max_conflict_runs(7);
        assert_eq!(policy.of_handler(RetryDelays::new()), policy);
        let own = policy.of_handler(RetryDelays::new().first_delay(Duration::from_millis(200)));
        assert_eq!(own, policy.first_delay(Duration::from_millis(200)));
        let own = policy.of_handler(RetryDelays::new().max_delay(Duration::from_secs(9)));
        assert_eq!(own, policy.max_delay(Duration::from_secs(9)));
    }
}
