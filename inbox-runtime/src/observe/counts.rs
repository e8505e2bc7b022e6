//! Counters for message outcomes.

use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicU32, AtomicU64};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use super::event::Event;
use super::metrics::Meters;
use super::throttle::Throttle;

/// The number of consecutive failures, or of dead letters in a series, that raises an alert.
pub(super) const ALERT_THRESHOLD: u32 = 10;

/// A series of dead letters ends after this long without a new one.
const SERIES_GAP: Duration = Duration::from_secs(60);

/// Counts of message outcomes in this process since the inbox was built.
///
/// Returned by [`Monitor::total`](crate::Monitor::total) and [`Monitor::consumer`](crate::Monitor::consumer). A message
/// that is retried can appear in several counts.
///
/// # Examples
///
/// ```
/// # fn example(monitor: inbox_runtime::Monitor) {
/// if let Some(counts) = monitor.consumer("billing") {
///     println!("{} processed, {} duplicates", counts.processed, counts.duplicates);
/// }
/// # }
/// ```
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
#[non_exhaustive]
pub struct Counts {
    /// Messages that were handled and committed.
    pub processed: u64,
    /// Deliveries that were skipped as duplicates, including copies of discarded messages.
    pub duplicates: u64,
    /// Messages that were dead-lettered.
    pub dead_letters: u64,
    /// Messages that were stored for a handler with `mode = "stored"`. The process that later runs the handler counts
    /// the outcome.
    pub stored: u64,
    /// Messages that were parked in the database until their next attempt, or were found already parked.
    pub parked: u64,
    /// Handler failures that counted as an attempt.
    pub failures: u64,
    /// Transactions that were retried after a conflict, such as a deadlock. These do not count as attempts.
    pub conflicts: u64,
    /// Retries because another copy was in flight or a lease was lost. These do not count as attempts.
    pub in_progress_elsewhere: u64,
    /// Retries because of an outage or a configuration error. These do not count as attempts.
    pub infrastructure: u64,
    /// Retries because the outcome of a COMMIT was unknown, or the standbys did not confirm it. These do not count as
    /// attempts.
    pub unknown_commits: u64,
    /// Messages that had the same id as a processed or [parked](crate::guide::glossary) message, but a different
    /// payload.
    pub collisions: u64,
    /// Failed attempts to store, park or dead-letter a message. The delivery stays unacknowledged and is retried.
    pub not_stored: u64,
}

impl Counts {
    pub(super) fn sum<'a>(all: impl Iterator<Item = &'a Counters>) -> Self {
        let all: Vec<_> = all.collect();
        let sum = |event: Event| {
            all.iter()
                .map(|one| one.events[event as usize].load(Relaxed))
                .sum()
        };
        Self {
            processed: sum(Event::Processed),
            duplicates: sum(Event::Duplicate),
            dead_letters: sum(Event::DeadLetter),
            stored: sum(Event::Stored),
            parked: sum(Event::Parked),
            failures: sum(Event::Failure),
            conflicts: sum(Event::Conflict),
            in_progress_elsewhere: sum(Event::InProgressElsewhere),
            infrastructure: sum(Event::Infrastructure),
            unknown_commits: sum(Event::UnknownCommit),
            collisions: sum(Event::Collision),
            not_stored: sum(Event::NotStored),
        }
    }
}

/// The counters for one handler, or for one source's messages that match no handler.
#[derive(Debug)]
pub(crate) struct Counters {
    events: [AtomicU64; Event::ALL.len()],
    pub(crate) meters: Meters,
    failed_in_a_row: AtomicU32,
    unknown_in_a_row: AtomicU32,
    /// The time of the last dead letter, and the length of the current series.
    series: Mutex<Option<(Instant, u32)>>,
    pub(crate) open_breakers: AtomicU32,
    holds: AtomicU32,
    /// Limits how often a long-failing message is logged as an error.
    pub(crate) alarm: Throttle,
}

/// A delivery that holds up its source.
pub(crate) struct Hold<'c>(&'c AtomicU32);

impl Drop for Hold<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Relaxed);
    }
}

impl Counters {
    pub(crate) fn new(consumer: &str) -> Self {
        Self {
            events: Default::default(),
            meters: Meters::new(consumer),
            failed_in_a_row: AtomicU32::new(0),
            unknown_in_a_row: AtomicU32::new(0),
            series: Mutex::default(),
            open_breakers: AtomicU32::new(0),
            holds: AtomicU32::new(0),
            alarm: Throttle::new(Duration::from_mins(1)),
        }
    }

    pub(crate) fn count(&self, event: Event) {
        self.events[event as usize].fetch_add(1, Relaxed);
        self.meters.count(event);
        if event == Event::DeadLetter {
            let mut series = self.series();
            let before = series.map_or(0, |(_, length)| length);
            *series = Some((Instant::now(), before.saturating_add(1)));
        }
        match event {
            Event::Processed | Event::DeadLetter => self.failed_in_a_row.store(0, Relaxed),
            Event::Failure | Event::Infrastructure => self.note_failed_run(),
            _ => {}
        }
        match event {
            Event::UnknownCommit => _ = self.unknown_in_a_row.fetch_add(1, Relaxed),
            Event::Processed
            | Event::Duplicate
            | Event::DeadLetter
            | Event::Stored
            | Event::Parked => self.unknown_in_a_row.store(0, Relaxed),
            _ => {}
        }
    }

    pub(crate) fn note_failed_run(&self) {
        self.failed_in_a_row.fetch_add(1, Relaxed);
    }

    /// Reports the source as held until the guard is dropped.
    pub(crate) fn hold(&self) -> Hold<'_> {
        self.holds.fetch_add(1, Relaxed);
        Hold(&self.holds)
    }

    pub(super) fn is_held(&self) -> bool {
        self.holds.load(Relaxed) > 0
    }

    pub(super) fn has_only_unknown_commits(&self) -> bool {
        self.unknown_in_a_row.load(Relaxed) >= ALERT_THRESHOLD
    }

    pub(super) fn recent_dead_letters(&self) -> u64 {
        self.series().map_or(0, |(_, length)| length.into())
    }

    fn series(&self) -> MutexGuard<'_, Option<(Instant, u32)>> {
        let mut series = self.series.lock().unwrap_or_else(PoisonError::into_inner);
        series.take_if(|(last, _)| last.elapsed() >= SERIES_GAP);
        series
    }

    pub(super) fn has_open_breaker(&self) -> bool {
        self.open_breakers.load(Relaxed) > 0
    }

    pub(super) fn is_failing(&self) -> bool {
        self.failed_in_a_row.load(Relaxed) >= ALERT_THRESHOLD
    }
}
