//! Retry delays that grow with each try.

use std::time::Duration;

const GROWTH: f64 = 1.25;

/// After this many tries, a fault is persistent rather than a connection's stale view of the schema.
pub(crate) const PERSISTENT_AFTER: u32 = 4;

/// The delay before the n-th try to reach a server.
pub(crate) fn reconnect(tries: u32) -> Duration {
    between(Duration::from_millis(100), Duration::from_secs(5), tries)
}

/// The delay after the n-th conflict with another transaction.
pub(crate) fn conflict(tries: u32) -> Duration {
    between(Duration::from_millis(10), Duration::from_secs(1), tries)
}

/// The delay after the n-th temporary fault.
pub(crate) fn temporary(tries: u32) -> Duration {
    between(Duration::from_millis(200), Duration::from_secs(10), tries)
}

/// The delay after the n-th fault that an operator has to fix.
pub(crate) fn misconfigured(tries: u32) -> Duration {
    between(Duration::from_secs(1), Duration::from_secs(60), tries)
}

/// Returns `first * 2^(n-1)`, at most `max`, without jitter.
pub(crate) fn exponential(first: Duration, max: Duration, n: u32) -> Duration {
    first
        .saturating_mul(2_u32.saturating_pow(n.saturating_sub(1)))
        .min(max)
}

/// Returns a random delay between `first * 2^(n-1)` and twice that, but at most `max`.
pub(crate) fn between(first: Duration, max: Duration, n: u32) -> Duration {
    let step = exponential(first, max, n);
    step.saturating_add(step.mul_f64(fastrand::f64())).min(max)
}

/// Returns the delay after the n-th failure of a handler.
///
/// The first five delays are `first`. Each later one is a quarter longer, which makes it a quarter of all earlier
/// delays together. Jitter adds up to another quarter, and the result is at most `max`.
pub(crate) fn gradual(first: Duration, max: Duration, n: u32) -> Duration {
    let factor = GROWTH.powf(n.saturating_sub(5).into()) * (1.0 + fastrand::f64() / 4.0);
    let delay = Duration::try_from_secs_f64(first.as_secs_f64() * factor);
    delay.unwrap_or(max).max(first).min(max)
}

/// Returns the delay that follows `previous` in a [`gradual`] backoff.
pub(crate) fn grown(previous: Duration) -> Duration {
    previous.saturating_add(previous / 4)
}
