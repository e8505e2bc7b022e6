//! Adapts how many messages share a transaction: more after successes, fewer after slow or conflicting transactions.

use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

/// A transaction that takes longer holds its locks for too long.
const SLOW: Duration = Duration::from_millis(100);

/// For how many messages the size stays the same after a conflict has halved it.
const HOLD_AFTER_A_CONFLICT: usize = 200;

/// How many messages get a savepoint after a failure. Up to here, that is cheaper than another failed transaction.
const SAVEPOINTS_AFTER_A_FAILURE: usize = 200;

/// The maximum number of messages that share a transaction.
#[derive(Debug, Clone, Copy)]
pub(crate) struct SharingLimits {
    /// For messages with an ordering key, which keeps transactions from locking the same rows.
    pub(crate) ordered: usize,
    pub(crate) unordered: usize,
    pub(crate) at_first: usize,
}

impl SharingLimits {
    pub(crate) const NONE: Self = Self {
        ordered: 1,
        unordered: 1,
        at_first: 1,
    };

    pub(crate) fn max(self) -> usize {
        self.ordered.max(self.unordered)
    }
}

/// These values are heuristics, so an update that is lost in a race is harmless.
#[derive(Debug)]
pub(crate) struct Sharing {
    limits: SharingLimits,
    size: AtomicUsize,
    /// How many more messages must succeed before the size grows.
    hold: AtomicUsize,
    /// How many more messages get a savepoint.
    savepoints: AtomicUsize,
}

impl Sharing {
    pub(crate) const fn new(limits: SharingLimits) -> Self {
        Self {
            limits,
            size: AtomicUsize::new(limits.at_first),
            hold: AtomicUsize::new(0),
            savepoints: AtomicUsize::new(0),
        }
    }

    pub(crate) fn limit(&self, is_ordered: bool) -> usize {
        let max = if is_ordered {
            self.limits.ordered
        } else {
            self.limits.unordered
        };
        self.size.load(Relaxed).min(max)
    }

    pub(crate) fn wants_savepoints(&self) -> bool {
        self.savepoints.load(Relaxed) > 0
    }

    pub(crate) fn note_success(&self, messages: usize, took: Duration) {
        count_down(&self.savepoints, messages);
        if count_down(&self.hold, messages) {
            return;
        }
        let size = self.size.load(Relaxed);
        if took >= SLOW {
            self.size.store((messages / 2).max(1), Relaxed);
        } else if messages >= size && size < self.limits.max() {
            self.size.store((size * 2).min(self.limits.max()), Relaxed);
        }
    }

    /// Notes that a transaction of this many messages met a lock.
    pub(crate) fn note_conflict(&self, messages: usize) {
        self.hold.store(HOLD_AFTER_A_CONFLICT, Relaxed);
        self.size.fetch_min((messages / 2).max(1), Relaxed);
    }

    pub(crate) fn note_failure(&self) {
        self.savepoints.store(SAVEPOINTS_AFTER_A_FAILURE, Relaxed);
    }
}

/// Returns `true` if the counter was above zero.
fn count_down(counter: &AtomicUsize, by: usize) -> bool {
    let less = |left: usize| (left > 0).then(|| left.saturating_sub(by));
    counter.fetch_update(Relaxed, Relaxed, less).is_ok()
}
