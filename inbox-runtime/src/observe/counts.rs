//! How often each outcome occurred.

use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicU32, AtomicU64};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use super::event::Event;
use super::metrics::Meters;
use super::throttle::Throttle;

/// After so many failed tries in a row, or dead letters in a series, somebody should look.
pub(super) const ALERT_THRESHOLD: u32 = 10;

/// A series of dead letters is over after so long without one.
const SERIES_GAP: Duration = Duration::from_secs(60);

/// How often messages had each outcome since the inbox was built.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
#[non_exhaustive]
pub struct Counts {
    /// Committed by its handler.
    pub processed: u64,
    /// Known already, and acked.
    pub duplicates: u64,
    /// Kept as a dead letter.
    pub dead_letters: u64,
    /// Stored for a handler with `mode = "stored"`, and acked. Its outcome is counted by whoever processes it.
    pub stored: u64,
    /// Parked in the database for its next attempt, or found parked.
    pub parked: u64,
    /// A failure of its handler that was counted against it. The only class that leads to dead letters.
    pub failures: u64,
    /// A conflict in the database, tried again within the process. Counts nothing against the message.
    pub conflicts: u64,
    /// A copy of it was in work elsewhere, or its lease was lost. Counts nothing against the message.
    pub in_progress_elsewhere: u64,
    /// The database or the configuration failed. Counts nothing against the message.
    pub infrastructure: u64,
    /// Nobody knew what became of a COMMIT. Counts nothing against the message.
    pub unknown_commits: u64,
    /// Another payload came under an id that was processed or parked already.
    pub collisions: u64,
    /// The database did not take it as a dead letter, to be stored or to be parked. It stays unacked, and that is tried again.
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

/// The counts of one handler, or of the messages of one source that no handler takes.
#[derive(Debug)]
pub(crate) struct Counters {
    events: [AtomicU64; Event::ALL.len()],
    pub(crate) meters: Meters,
    failed_in_a_row: AtomicU32,
    /// When the last dead letter was made, and which of its series it was.
    series: Mutex<Option<(Instant, u32)>>,
    pub(crate) open_breakers: AtomicU32,
    /// When a message that has been failing for long is logged as an error.
    pub(crate) alarm: Throttle,
}

impl Counters {
    pub(crate) fn new(consumer: &str) -> Self {
        Self {
            events: Default::default(),
            meters: Meters::new(consumer),
            failed_in_a_row: AtomicU32::new(0),
            series: Mutex::default(),
            open_breakers: AtomicU32::new(0),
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
            Event::Failure | Event::Infrastructure => {
                _ = self.failed_in_a_row.fetch_add(1, Relaxed)
            }
            _ => {}
        }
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
