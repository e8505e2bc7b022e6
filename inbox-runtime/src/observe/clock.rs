//! Watches the database's clock, so that nothing irreversible rests on one reading of it.
//!
//! Each reading, carried forward by the steady clock of this process, is an opinion of what time it is. A row has
//! expired only if it has by all opinions of the last retention, and by the clock of this machine. We need not know which
//! is right: the one that dated the row is among them.

use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

pub(crate) struct Clock {
    retention: Duration,
    start: Instant,
    readings: Mutex<Readings>,
}

impl Clock {
    /// Less than this is drift or a slow answer, and not worth a word.
    const TOLERANCE: Duration = Duration::from_secs(60);

    pub(crate) fn new(retention: Duration) -> Self {
        Self {
            retention,
            start: Instant::now(),
            readings: Mutex::default(),
        }
    }

    /// Takes note of what the database has just said, and warns if that is a surprise.
    pub(crate) fn note(&self, now: SystemTime) {
        let readings = &mut *self.lock();
        let jump = readings.add(now, self.start.elapsed(), self.retention);
        let ahead = seconds(now) - seconds(SystemTime::now());
        let differed = std::mem::replace(&mut readings.differ, is_large(ahead));
        if is_large(jump) {
            tracing::warn!(
                seconds = jump,
                "the database's clock jumped; for one retention the purge goes by the earlier time, so the tables may \
                 grow; check the server's time service, and if it was set back, see \"Clocks\" in the guide"
            );
        } else if readings.differ && !differed {
            tracing::warn!(
                database_ahead_seconds = ahead,
                "the clocks of the database and of this machine differ; the purge goes by the earlier one; check their \
                 time services"
            );
        }
    }

    /// The time before which rows are older than `age` by every opinion.
    pub(crate) fn cutoff(&self, age: Duration) -> SystemTime {
        let earliest = self.lock().earliest(self.start.elapsed());
        let cutoff = earliest.min(SystemTime::now()).checked_sub(age);
        cutoff.unwrap_or(UNIX_EPOCH)
    }

    fn lock(&self) -> MutexGuard<'_, Readings> {
        self.readings.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// An opinion is kept as the second since 1970 in which we started by it. Whole seconds keep them few.
#[derive(Default)]
struct Readings {
    /// Each opinion, and how long after the start it was last heard.
    opinions: BTreeMap<i64, Duration>,
    last: Option<i64>,
    /// Whether the last one was far from the clock of this machine.
    differ: bool,
}

impl Readings {
    /// Returns by how many seconds the clock was moved since the reading before.
    fn add(&mut self, now: SystemTime, elapsed: Duration, retention: Duration) -> i64 {
        let opinion = now.checked_sub(elapsed).map_or(0, seconds);
        self.opinions
            .retain(|_, heard| elapsed.saturating_sub(*heard) <= retention);
        self.opinions.insert(opinion, elapsed);
        self.last.replace(opinion).map_or(0, |last| opinion - last)
    }

    fn earliest(&self, elapsed: Duration) -> SystemTime {
        let start = self.opinions.keys().next().copied().unwrap_or_default();
        let now = Duration::from_secs(start.unsigned_abs()).saturating_add(elapsed);
        UNIX_EPOCH.checked_add(now).unwrap_or(UNIX_EPOCH)
    }
}

/// Since 1970, and never negative.
fn seconds(time: SystemTime) -> i64 {
    let since = time.duration_since(UNIX_EPOCH).unwrap_or_default();
    since.as_secs().try_into().unwrap_or(i64::MAX)
}

const fn is_large(seconds: i64) -> bool {
    seconds.unsigned_abs() > Clock::TOLERANCE.as_secs()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_earliest_opinion_of_the_last_retention_counts() {
        let days = |days: u64| Duration::from_hours(24 * days);
        // For each reading: the days since the start, the day that the database says, the day that counts.
        for (what, course) in [
            (
                "steady",
                [(0, 100, 100), (1, 101, 101), (40, 140, 140), (41, 141, 141)],
            ),
            (
                "ahead for a while",
                [(0, 100, 100), (1, 121, 101), (2, 122, 102), (3, 103, 103)],
            ),
            (
                "ahead at first",
                [(0, 120, 120), (1, 101, 101), (2, 102, 102), (20, 120, 120)],
            ),
            (
                "ahead for good",
                [(0, 100, 100), (1, 121, 101), (15, 135, 115), (16, 136, 136)],
            ),
            (
                "behind for a while",
                [(0, 100, 100), (1, 81, 81), (16, 116, 96), (17, 117, 117)],
            ),
        ] {
            let mut readings = Readings::default();
            for (elapsed, said, counts) in course {
                readings.add(UNIX_EPOCH + days(said), days(elapsed), days(15));
                let earliest = readings.earliest(days(elapsed));
                assert_eq!(earliest, UNIX_EPOCH + days(counts), "{what}, day {elapsed}");
            }
        }
    }
}
