//! Delays that double with every try, with jitter.

use std::time::Duration;

/// How long a message that is paused waits at least: in hand, and in the database if it came from there.
pub(crate) const PAUSED: Duration = Duration::from_millis(250);
pub(crate) const PAUSED_IN_THE_DATABASE: Duration = Duration::from_secs(5);

/// A fault that a message meets so often is more than a connection's memory of an old schema.
pub(crate) const LASTING: u32 = 4;

/// The delay before the n-th try to reach a server.
pub(crate) fn reconnect(tries: u32) -> Duration {
    between(Duration::from_millis(100), Duration::from_secs(5), tries)
}

/// The delay after the n-th conflict with another transaction.
pub(crate) fn conflict(tries: u32) -> Duration {
    between(Duration::from_millis(10), Duration::from_secs(1), tries)
}

/// The delay after the n-th fault that passes by itself.
pub(crate) fn temporary(tries: u32) -> Duration {
    between(Duration::from_millis(200), Duration::from_secs(10), tries)
}

/// The delay after the n-th fault that a person has to repair.
pub(crate) fn misconfigured(tries: u32) -> Duration {
    between(Duration::from_secs(1), Duration::from_secs(60), tries)
}

/// The delay before a message that is paused looks again whether it may run.
pub(crate) fn paused() -> Duration {
    between(PAUSED, Duration::MAX, 1)
}

/// Between `first * 2^(n-1)` and twice that, and at most `longest`.
pub(crate) fn between(first: Duration, longest: Duration, n: u32) -> Duration {
    let step = first
        .saturating_mul(2_u32.saturating_pow(n.saturating_sub(1)))
        .min(longest);
    step.saturating_add(step.mul_f64(fastrand::f64()))
        .min(longest)
}
