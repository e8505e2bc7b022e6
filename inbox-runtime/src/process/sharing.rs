//! How many messages of a handler share a transaction: more while that goes well, fewer when it does not.

use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

/// A transaction that takes longer holds its locks for too long.
const SLOW: Duration = Duration::from_millis(100);

/// How many messages go alone after a conflict: a deadlock costs a second.
const ALONE_AFTER_A_CONFLICT: usize = 2000;

/// For how many messages a savepoint each costs less than another failed transaction.
const SAVEPOINTS_AFTER_A_FAILURE: usize = 200;

/// How many messages may share a transaction at most.
#[derive(Debug, Clone, Copy)]
pub(crate) struct SharingLimits {
    /// With an ordering key, which keeps transactions from meeting in the same rows.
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

/// A guess about the future, so an update that is lost in a race does no harm.
#[derive(Debug)]
pub(crate) struct Sharing {
    limits: SharingLimits,
    size: AtomicUsize,
    /// How many more messages go alone.
    alone: AtomicUsize,
    /// How many more messages get a savepoint.
    savepoints: AtomicUsize,
}

impl Sharing {
    pub(crate) const fn new(limits: SharingLimits) -> Self {
        Self {
            limits,
            size: AtomicUsize::new(limits.at_first),
            alone: AtomicUsize::new(0),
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
        if count_down(&self.alone, messages) {
            return;
        }
        let size = self.size.load(Relaxed);
        if took >= SLOW {
            self.size.store((messages / 2).max(1), Relaxed);
        } else if messages >= size && size < self.limits.max() {
            self.size.store((size * 2).min(self.limits.max()), Relaxed);
        }
    }

    pub(crate) fn note_conflict(&self) {
        self.alone.store(ALONE_AFTER_A_CONFLICT, Relaxed);
        self.size.store(1, Relaxed);
    }

    pub(crate) fn note_failure(&self) {
        self.savepoints.store(SAVEPOINTS_AFTER_A_FAILURE, Relaxed);
    }
}

/// Returns whether anything was left to count down.
fn count_down(counter: &AtomicUsize, by: usize) -> bool {
    let less = |left: usize| (left > 0).then(|| left.saturating_sub(by));
    counter.fetch_update(Relaxed, Relaxed, less).is_ok()
}
