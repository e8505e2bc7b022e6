//! How often each outcome occurred.

use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicU32, AtomicU64};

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
    /// Parked in the database for its next attempt, or found parked.
    pub parked: u64,
    /// A failure of its handler that was counted against it. The only class that leads to dead letters.
    pub failures: u64,
    /// A conflict in the database, tried again within the process. Counts nothing against the message.
    pub conflicts: u64,
    /// A copy of it was in work elsewhere. Counts nothing against the message.
    pub in_progress_elsewhere: u64,
    /// The database or the configuration failed. Counts nothing against the message.
    pub infrastructure: u64,
    /// Nobody knew what became of a COMMIT. Counts nothing against the message.
    pub unknown_commits: u64,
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
            parked: sum(Event::Parked),
            failures: sum(Event::Failure),
            conflicts: sum(Event::Conflict),
            in_progress_elsewhere: sum(Event::InProgressElsewhere),
            infrastructure: sum(Event::Infrastructure),
            unknown_commits: sum(Event::UnknownCommit),
        }
    }
}

/// One for each field of [`Counts`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Event {
    Processed,
    Duplicate,
    DeadLetter,
    Parked,
    Failure,
    Conflict,
    InProgressElsewhere,
    Infrastructure,
    UnknownCommit,
}

/// The counts of one handler.
#[derive(Debug)]
pub(crate) struct Counters {
    events: [AtomicU64; Event::UnknownCommit as usize + 1],
    /// How many messages used up their attempts since the last success.
    exhausted_in_a_row: AtomicU32,
    broken_after: u32,
}

impl Counters {
    pub(crate) fn new(broken_after: u32) -> Self {
        Self {
            events: Default::default(),
            exhausted_in_a_row: AtomicU32::new(0),
            broken_after,
        }
    }

    pub(crate) fn count(&self, event: Event) {
        self.events[event as usize].fetch_add(1, Relaxed);
        if event == Event::Processed {
            self.exhausted_in_a_row.store(0, Relaxed);
        }
    }

    pub(crate) fn note_exhausted(&self) {
        self.exhausted_in_a_row.fetch_add(1, Relaxed);
    }

    /// Whether so many messages failed in a row that the handler, not the messages, is to blame.
    pub(crate) fn seems_broken(&self) -> bool {
        self.exhausted_in_a_row.load(Relaxed) >= self.broken_after
    }
}
