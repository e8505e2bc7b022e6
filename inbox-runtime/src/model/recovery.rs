//! Notices that a handler works again, so that its parked messages need not wait out their delays.
//!
//! A guess, and a wrong one costs each of them one early run. A message that always fails must not keep causing that.

use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU32};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

/// So many failures in a row are more than bad luck.
const AN_OUTAGE: u32 = 3;

/// The time between two wakes doubles while they keep coming: then the handler works for some messages only.
const SHORTEST_GAP: Duration = Duration::from_secs(5);
const LONGEST_GAP: Duration = Duration::from_secs(5 * 60);

/// So many messages in a row that succeed after long failing end that doubt.
const A_PROOF: u32 = 10;

#[derive(Debug)]
pub(crate) struct Recovery {
    built_at: Instant,
    has_worked: AtomicBool,
    /// Since the last success, of messages that have only begun to fail.
    failures: AtomicU32,
    /// Messages that had failed for long and succeeded, since the last that failed again.
    healed: AtomicU32,
    waking: Mutex<Waking>,
}

#[derive(Debug, Default)]
struct Waking {
    /// What failed before this is to be woken.
    works_since: Option<Instant>,
    /// When the last wake was, and the gap behind it.
    last: Option<(Instant, Duration)>,
}

impl Recovery {
    pub(crate) fn new() -> Self {
        Self {
            built_at: Instant::now(),
            has_worked: AtomicBool::new(false),
            failures: AtomicU32::new(0),
            healed: AtomicU32::new(0),
            waking: Mutex::default(),
        }
    }

    /// A message has failed for the n-th time.
    pub(crate) fn note_failure(&self, n: u32) {
        if n <= AN_OUTAGE {
            self.failures.fetch_add(1, Relaxed);
        } else {
            self.healed.store(0, Relaxed);
        }
    }

    /// A message has succeeded after so many failures of its own.
    pub(crate) fn note_success(&self, failures: u32) {
        // This process may be the repair.
        if !self.has_worked.swap(true, Relaxed) {
            self.lock().works_since.get_or_insert(self.built_at);
        }
        if failures >= AN_OUTAGE && self.healed.fetch_add(1, Relaxed) == A_PROOF - 1 {
            self.lock().last = None;
        }
        if self.failures.swap(0, Relaxed).max(failures) >= AN_OUTAGE {
            self.note_recovered();
        }
    }

    pub(crate) fn note_recovered(&self) {
        self.lock().works_since = Some(Instant::now());
    }

    /// Since when the handler works, if it is time to wake what failed before.
    pub(crate) fn take(&self, now: Instant) -> Option<Instant> {
        let mut waking = self.lock();
        let gap = match waking.last {
            Some((at, gap)) if now < at + gap => return None,
            Some((at, gap)) if now < at + gap * 2 => LONGEST_GAP.min(gap * 2),
            _ => SHORTEST_GAP,
        };
        let since = waking.works_since.take()?;
        waking.last = Some((now, gap));
        Some(since)
    }

    fn lock(&self) -> MutexGuard<'_, Waking> {
        self.waking.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_partial_outage_wakes_ever_less_often_until_it_is_over() {
        let recovery = Recovery::new();
        let wakes_at = |second: &u64| {
            recovery.note_recovered();
            recovery
                .take(recovery.built_at + Duration::from_secs(*second))
                .is_some()
        };
        assert_eq!(
            Vec::from_iter((0..100).filter(wakes_at)),
            [0, 5, 15, 35, 75]
        );
        (0..10).for_each(|_| recovery.note_success(8));
        assert!(wakes_at(&100));
    }

    #[test]
    fn the_end_of_an_outage_wakes_but_bad_luck_and_poison_do_not() {
        let wakes = |failures: &[u32], own| {
            let recovery = Recovery::new();
            recovery.has_worked.store(true, Relaxed);
            failures.iter().for_each(|n| recovery.note_failure(*n));
            recovery.note_success(own);
            recovery.take(Instant::now()).is_some()
        };
        assert!(wakes(&[1, 1, 1], 0));
        assert!(wakes(&[], 3));
        assert!(!wakes(&[1], 1));
        assert!(!wakes(&[7, 8, 9, 10], 0));
    }
}
