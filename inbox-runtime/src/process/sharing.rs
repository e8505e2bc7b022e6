//! Adapts how many messages share a transaction: fewer after slow or conflicting transactions, more after successes.
//!
//! Only a handler with `messages_per_transaction` shares transactions. On PostgreSQL, a shared transaction fails when
//! it meets a lock: it rolls back, and its messages run alone.

use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicUsize};
use std::time::Duration;

/// A transaction that takes longer holds its locks for too long.
const SLOW: Duration = Duration::from_millis(100);

/// The size is kept in these fractions of a message. After the first conflict, each successful message adds one, and
/// each conflict takes a quarter of the size. The two balance when about one transaction in ten meets a lock.
const FRACTIONS: usize = 32;

/// These values are heuristics, so an update that is lost in a race is harmless.
#[derive(Debug)]
pub(crate) struct Sharing {
    /// The handler's `messages_per_transaction`.
    max: usize,
    /// In [`FRACTIONS`].
    size: AtomicUsize,
    has_conflicted: AtomicBool,
}

impl Sharing {
    pub(crate) const fn new(max: usize) -> Self {
        Self {
            max,
            size: AtomicUsize::new(max.saturating_mul(FRACTIONS)),
            has_conflicted: AtomicBool::new(false),
        }
    }

    pub(crate) fn limit(&self) -> usize {
        (self.size.load(Relaxed) / FRACTIONS).min(self.max)
    }

    pub(crate) fn record_success(&self, messages: usize, took: Duration) {
        let size = self.size.load(Relaxed);
        if took >= SLOW {
            self.size.store((messages / 2).max(1) * FRACTIONS, Relaxed);
        } else if messages >= size / FRACTIONS {
            let has_conflicted = self.has_conflicted.load(Relaxed);
            let grown = size + if has_conflicted { messages } else { size };
            let max = self.max.saturating_mul(FRACTIONS);
            self.size.store(grown.min(max), Relaxed);
        }
    }

    /// Records that a transaction of this many messages met a lock.
    pub(crate) fn record_conflict(&self, messages: usize) {
        self.has_conflicted.store(true, Relaxed);
        let smaller = messages * FRACTIONS * 3 / 4;
        self.size.fetch_min(smaller.max(FRACTIONS), Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_size_recovers_quickly_from_a_slow_transaction_and_slowly_from_a_conflict() {
        let sharing = Sharing::new(16);
        assert_eq!(sharing.limit(), 16);
        sharing.record_success(2, SLOW);
        let succeed = || {
            let size = sharing.limit();
            sharing.record_success(size, Duration::ZERO);
            size
        };
        assert_eq!([(); 6].map(|()| succeed()), [1, 2, 4, 8, 16, 16]);
        sharing.record_conflict(16);
        assert_eq!([(); 4].map(|()| succeed()), [12, 12, 12, 13]);
        sharing.record_conflict(2);
        assert_eq!([(); 17].map(|()| succeed())[15..], [1, 2]);
    }
}
