//! Limits how often a repeated error is logged. One fault can hit every message, and must not flood the log.

use std::hash::{DefaultHasher, Hash, Hasher as _};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

const WINDOW: Duration = Duration::from_mins(1);

/// How often one error is logged in each window.
const LINES_PER_WINDOW: u64 = 5;

/// A key can depend on a message. Beyond this many in one window, the further ones share a limit.
const MAX_KEYS: usize = 32;

/// Logs like the `tracing` macro `$level`, unless this call has done so too often for the same `$key`.
///
/// The key tells different errors apart, for example by their consumer or source. The first line after some were left
/// out has their number in the field `suppressed`.
macro_rules! log_limited {
    ($level:ident, $key:expr, $($event:tt)+) => {{
        static LIMIT: $crate::log_limit::LogLimit = $crate::log_limit::LogLimit::new();
        if let Some(suppressed) = LIMIT.admit($key) {
            tracing::$level!(suppressed = std::num::NonZeroU64::new(suppressed), $($event)+);
        }
    }};
}
pub(crate) use log_limited;

/// The recent lines of one call of [`log_limited`].
pub(crate) struct LogLimit(Mutex<Vec<Window>>);

struct Window {
    key: u64,
    began: Instant,
    /// Includes the suppressed lines.
    lines: u64,
}

impl LogLimit {
    pub(crate) const fn new() -> Self {
        Self(Mutex::new(Vec::new()))
    }

    /// Counts a line. Returns `None` to suppress it, and otherwise the number that were suppressed just before it.
    pub(crate) fn admit(&self, key: impl Hash) -> Option<u64> {
        let mut hasher = DefaultHasher::new();
        key.hash(&mut hasher);
        self.admit_hash(hasher.finish())
    }

    fn admit_hash(&self, key: u64) -> Option<u64> {
        let mut windows = self.0.lock();
        let is_over = |window: &Window| window.began.elapsed() >= WINDOW;
        if windows.len() == MAX_KEYS {
            windows.retain(|window| window.key == key || !is_over(window));
        }
        let position = windows.iter().position(|window| window.key == key);
        if position.is_none() && windows.len() < MAX_KEYS {
            let began = Instant::now();
            windows.push(Window {
                key,
                began,
                lines: 0,
            });
        }
        let position = position.unwrap_or(windows.len() - 1);
        let window = windows.get_mut(position)?;
        let mut suppressed = 0;
        if is_over(window) {
            suppressed = window.lines.saturating_sub(LINES_PER_WINDOW);
            (window.began, window.lines) = (Instant::now(), 0);
        }
        window.lines += 1;
        (window.lines <= LINES_PER_WINDOW).then_some(suppressed)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn each_key_gets_a_few_lines_a_minute_and_then_reports_the_rest() {
        let limit = LogLimit::new();
        let admitted = |key| Vec::from_iter((0..100).filter_map(|_| limit.admit(key)));
        assert_eq!(admitted("billing"), [0; 5]);
        assert_eq!(admitted("mail"), [0; 5]);
        tokio::time::advance(WINDOW).await;
        assert_eq!(admitted("billing"), [95, 0, 0, 0, 0]);
    }

    #[tokio::test(start_paused = true)]
    async fn keys_that_never_repeat_are_limited_too() {
        let limit = LogLimit::new();
        let count = || (0..1000).filter_map(|key| limit.admit(key)).count();
        assert_eq!(count(), MAX_KEYS + 4);
        tokio::time::advance(WINDOW).await;
        assert_eq!(count(), MAX_KEYS + 4);
    }
}
