//! Decides when a message has run out of attempts.

use std::time::Duration;

use crate::db::AttemptCounts;
use crate::settings::RetryPolicy;

/// The default number of attempts for a permanent failure.
pub(crate) const DEFAULT_MAX_ATTEMPTS: u32 = 5;

/// A handler's limit on attempts.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Attempts {
    /// The handler's `max_attempts`, for every kind of failure.
    AtMost(u32),
    /// The default, which outlasts an overnight outage of a dependency.
    Default,
}

#[derive(Debug, Clone, Copy)]
pub(crate) struct FailedAttempt {
    /// The number of attempts, including this one.
    pub(crate) attempts: u32,
    pub(crate) since_first: Duration,
    /// The delay that would follow.
    pub(crate) delay: Duration,
    pub(crate) is_retryable: bool,
}

impl Attempts {
    pub(crate) fn are_exhausted(self, failed: FailedAttempt) -> bool {
        let Self::AtMost(max) = self else {
            // Both must agree: the clock may have jumped, and an operator may have retried the message early.
            let by_delays = failed.delay.saturating_mul(failed.attempts);
            let is_day_over = failed.since_first.min(by_delays) >= RetryPolicy::DAY;
            return failed.attempts >= DEFAULT_MAX_ATTEMPTS
                && (is_day_over || !failed.is_retryable);
        };
        failed.attempts >= max
    }

    /// Returns `true` if the recorded counts already rule out another run.
    pub(crate) const fn forbid_another(self, counted: AttemptCounts) -> bool {
        match self {
            Self::AtMost(max) => counted.all() >= max,
            Self::Default => AttemptCounts::new(0, counted.starts).all() >= DEFAULT_MAX_ATTEMPTS,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn failed(attempts: u32, since_first: Duration) -> FailedAttempt {
        FailedAttempt {
            attempts,
            since_first,
            delay: RetryPolicy::default().after_failure(attempts),
            is_retryable: true,
        }
    }

    #[test]
    fn the_default_retries_for_a_day() {
        let mut last = failed(1, Duration::ZERO);
        while !Attempts::Default.are_exhausted(last) {
            last = failed(last.attempts + 1, last.since_first + last.delay);
        }
        assert_eq!(last.since_first.as_secs() / 3600, 24);
    }

    #[test]
    fn clock_jumps_and_early_retries_do_not_shorten_the_retry_period() {
        for (attempts, hours) in [(20, 480), (5000, 1)] {
            assert!(
                !Attempts::Default.are_exhausted(failed(attempts, Duration::from_hours(hours)))
            );
        }
    }
}
