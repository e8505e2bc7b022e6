//! Notices that a handler works again, so that its parked messages need not wait out their delays.
//!
//! A guess, and a wrong one costs each of them one early run. A message that always fails must not keep causing that.

use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU32};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use crate::observe::Every;

/// So many failures in a row are more than bad luck.
const AN_OUTAGE: u32 = 3;

#[derive(Debug)]
pub(crate) struct Recovery {
    built_at: Instant,
    has_worked: AtomicBool,
    /// Since the last success, of messages that have only begun to fail.
    failures: AtomicU32,
    /// What failed before this is to be woken.
    works_since: Mutex<Option<Instant>>,
    waking: Every,
}

impl Recovery {
    pub(crate) fn new() -> Self {
        Self {
            built_at: Instant::now(),
            has_worked: AtomicBool::new(false),
            failures: AtomicU32::new(0),
            works_since: Mutex::new(None),
            waking: Every::new(Duration::from_secs(5)),
        }
    }

    /// A message has failed for the n-th time.
    pub(crate) fn note_failure(&self, n: u32) {
        if n <= AN_OUTAGE {
            self.failures.fetch_add(1, Relaxed);
        }
    }

    /// A message has succeeded after so many failures of its own.
    pub(crate) fn note_success(&self, failures: u32) {
        // This process may be the repair.
        if !self.has_worked.swap(true, Relaxed) {
            self.lock().get_or_insert(self.built_at);
        }
        if self.failures.swap(0, Relaxed).max(failures) >= AN_OUTAGE {
            self.note_recovered();
        }
    }

    pub(crate) fn note_recovered(&self) {
        *self.lock() = Some(Instant::now());
    }

    /// Since when the handler works, if it is time to wake what failed before.
    pub(crate) fn take(&self) -> Option<Instant> {
        self.lock().take_if(|_| self.waking.take_turn())
    }

    fn lock(&self) -> MutexGuard<'_, Option<Instant>> {
        self.works_since
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_end_of_an_outage_wakes_but_bad_luck_and_poison_do_not() {
        let wakes = |failures: &[u32], own| {
            let recovery = Recovery::new();
            recovery.has_worked.store(true, Relaxed);
            failures.iter().for_each(|n| recovery.note_failure(*n));
            recovery.note_success(own);
            recovery.take().is_some()
        };
        assert!(wakes(&[1, 1, 1], 0));
        assert!(wakes(&[], 3));
        assert!(!wakes(&[1], 1));
        assert!(!wakes(&[7, 8, 9, 10], 0));
    }
}
