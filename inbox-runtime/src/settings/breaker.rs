//! The settings of the circuit breaker.

use std::time::Duration;

use crate::wording::out_of_range;

/// Settings for the circuit breaker, which keeps a bad deploy from dead-lettering a whole queue.
///
/// It is disabled by default, because it cannot tell bad code from bad messages: a burst of them from one producer or
/// tenant also stops everyone else's.
///
/// Each handler has a breaker, and each source has one for messages that match no handler. A breaker has three states:
///
/// - **Closed.** Messages run normally. The breaker opens after [`failure_threshold`](Self::failure_threshold)
///   permanent failures without a success in between.
/// - **Open.** Messages stay unacknowledged, so the broker stops delivering when the prefetch is full.
///   [`Health`](crate::monitor::Health) shows an alert.
/// - **Half-open.** One message runs per [`probe_interval`](Self::probe_interval). If it succeeds, the breaker closes.
///   If it fails, it is [parked](crate::guide::inbox_pattern#glossary), and no attempt is counted.
///
/// A message fails permanently if it has no handler or id, cannot be decoded, or runs out of attempts. A transform's
/// panics and errors also count, and so do repeated schema errors in inline mode.
/// [Rejections](crate::HandlerError::reject) and copies of dead letters never count. The breaker applies only to
/// messages from brokers and from the database, and its state is local to the process. An operator can
/// [close it](crate::admin::Admin::close_breaker) in all processes.
///
/// # Examples
///
/// ```
/// # #[cfg(feature = "postgres")]
/// # fn example(pool: sqlx::PgPool) {
/// use inbox_runtime::config::CircuitBreaker;
/// use inbox_runtime::Inbox;
///
/// let builder = Inbox::builder(pool).circuit_breaker(CircuitBreaker::default());
/// # }
/// ```
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct CircuitBreaker {
    pub(crate) failure_threshold: u32,
    pub(crate) probe_interval: Duration,
}

impl Default for CircuitBreaker {
    fn default() -> Self {
        Self {
            failure_threshold: 10,
            probe_interval: Duration::from_secs(1),
        }
    }
}

impl CircuitBreaker {
    /// Sets how many permanent failures in a row open the breaker. Must be at least 1. Defaults to 10.
    ///
    /// # Examples
    ///
    /// ```
    /// let breaker = inbox_runtime::config::CircuitBreaker::default().failure_threshold(100);
    /// ```
    #[must_use]
    pub const fn failure_threshold(mut self, failures: u32) -> Self {
        self.failure_threshold = failures;
        self
    }

    /// Sets how often an open breaker admits a new message, from 1 millisecond to 1 hour. Defaults to 1 second.
    ///
    /// Parked messages that are due are admitted at the same rate, in addition to new ones.
    ///
    /// # Examples
    ///
    /// ```
    /// # use std::time::Duration;
    /// let breaker = inbox_runtime::config::CircuitBreaker::default().probe_interval(Duration::from_secs(10));
    /// ```
    #[must_use]
    pub const fn probe_interval(mut self, interval: Duration) -> Self {
        self.probe_interval = interval;
        self
    }

    /// Returns one message for each value that is out of range.
    pub(crate) fn problems(&self) -> Vec<String> {
        let (min, max) = (Duration::from_millis(1), Duration::from_hours(1));
        let interval = out_of_range("probe_interval", self.probe_interval, min, max);
        let threshold = (self.failure_threshold == 0).then(|| {
            "failure_threshold(0) must be at least 1; to disable the breaker, use `.circuit_breaker(None)`".to_owned()
        });
        threshold.into_iter().chain(interval).collect()
    }
}
