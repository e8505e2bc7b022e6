//! Tells a bad message from a bad deploy: after many refusals in a row, the messages are not to blame.

use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicU32, AtomicU64};
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

/// The refusals of one handler, or of one source's routing, since its last success.
#[derive(Debug)]
pub(crate) struct Refusals {
    in_a_row: AtomicU32,
    pause_after: u32,
    made_at: Instant,
    /// In nanoseconds since then; 0: never.
    last_success: AtomicU64,
    /// During a pause, when one of the messages in hand is tried again.
    pub(crate) probe: Every,
    /// During a pause, when it is logged.
    pub(crate) report: Every,
}

impl Refusals {
    pub(crate) fn new(pause_after: u32) -> Self {
        Self {
            in_a_row: AtomicU32::new(0),
            pause_after,
            made_at: Instant::now(),
            last_success: AtomicU64::new(0),
            probe: Every::new(Duration::from_secs(1)),
            report: Every::new(Duration::from_secs(60)),
        }
    }

    pub(crate) fn note_refusal(&self) {
        self.in_a_row.fetch_add(1, Relaxed);
    }

    /// Returns whether that ends a pause.
    pub(crate) fn note_success(&self) -> bool {
        self.last_success
            .store(self.nanoseconds(Instant::now()), Relaxed);
        self.in_a_row.swap(0, Relaxed) >= self.pause_after
    }

    pub(crate) fn has_succeeded_since(&self, time: Instant) -> bool {
        self.last_success.load(Relaxed) > self.nanoseconds(time)
    }

    fn nanoseconds(&self, time: Instant) -> u64 {
        let since = time.saturating_duration_since(self.made_at);
        since.as_nanos().try_into().unwrap_or(u64::MAX)
    }

    pub(crate) fn is_paused(&self) -> bool {
        self.in_a_row.load(Relaxed) >= self.pause_after
    }
}

/// Says yes at most once in an interval.
#[derive(Debug)]
pub(crate) struct Every {
    interval: Duration,
    last: Mutex<Option<Instant>>,
}

impl Every {
    pub(super) const fn new(interval: Duration) -> Self {
        Self {
            interval,
            last: Mutex::new(None),
        }
    }

    pub(crate) fn take_turn(&self) -> bool {
        let mut last = self.last.lock().unwrap_or_else(PoisonError::into_inner);
        let is_due = last.is_none_or(|last| last.elapsed() >= self.interval);
        if is_due {
            *last = Some(Instant::now());
        }
        is_due
    }
}
