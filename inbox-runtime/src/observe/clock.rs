//! Tracks the database's clock, so that the purge never relies on a single reading.
//!
//! Each reading, advanced by the local monotonic clock, gives an estimate of the current time. A row expires only if it
//! is old enough according to the local system clock and every estimate from the last retention period. It does not
//! matter which estimate is correct, because the one that timestamped the row is among them.

use std::collections::BTreeMap;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use parking_lot::Mutex;

pub(crate) struct Clock {
    /// The shortest period for which an estimate counts. Rows with a longer retention use theirs.
    retention: Duration,
    start: Instant,
    readings: Mutex<Readings>,
}

impl Clock {
    /// Smaller differences are caused by drift or a slow response, and are not logged.
    const TOLERANCE: Duration = Duration::from_secs(60);

    pub(crate) fn new(retention: Duration) -> Self {
        Self {
            retention,
            start: Instant::now(),
            readings: Mutex::default(),
        }
    }

    /// Records the database's current time. Warns if it jumped or differs from the local clock.
    pub(crate) fn record(&self, now: SystemTime) {
        let readings = &mut *self.readings.lock();
        let jump = readings.add(now, self.start.elapsed());
        let ahead = seconds(now) - seconds(SystemTime::now());
        let differed = std::mem::replace(&mut readings.differ, is_large(ahead));
        if is_large(jump) {
            tracing::warn!(
                seconds = jump,
                "the database's clock jumped; the purge uses the earlier time for one retention period, so the tables \
                 may grow; check the server's time synchronization, and see \"Clock changes\" in the guide"
            );
        } else if readings.differ && !differed {
            tracing::warn!(
                database_ahead_seconds = ahead,
                "the database's clock differs from the local clock; the purge uses the earlier time; check time \
                 synchronization on both machines"
            );
        }
    }

    /// Returns the time before which rows are older than `age` according to every estimate.
    pub(crate) fn cutoff(&self, age: Duration) -> SystemTime {
        let period = age.max(self.retention);
        let earliest = self.readings.lock().earliest(self.start.elapsed(), period);
        let cutoff = earliest.min(SystemTime::now()).checked_sub(age);
        cutoff.unwrap_or(UNIX_EPOCH)
    }
}

/// Each estimate is stored as the process start time that it implies. Whole Unix seconds keep the map small.
#[derive(Default)]
struct Readings {
    /// Maps each estimate to the uptime at which it was last seen.
    estimates: BTreeMap<i64, Duration>,
    last: Option<i64>,
    /// Whether the last reading was far from the local clock.
    differ: bool,
}

impl Readings {
    /// Returns how many seconds the clock has jumped since the previous reading.
    fn add(&mut self, now: SystemTime, elapsed: Duration) -> i64 {
        let estimate = now.checked_sub(elapsed).map_or(0, seconds);
        self.estimates.insert(estimate, elapsed);
        self.last
            .replace(estimate)
            .map_or(0, |last| estimate - last)
    }

    /// Returns the earliest estimate that was seen within `period` before the last reading.
    fn earliest(&self, elapsed: Duration, period: Duration) -> SystemTime {
        let last_seen_at = self.estimates.values().max().copied().unwrap_or_default();
        let since = last_seen_at.saturating_sub(period);
        let recent = self.estimates.iter().find(|(_, at)| **at >= since);
        let start = recent.map_or(0, |(start, _)| *start);
        let now = Duration::from_secs(start.unsigned_abs()).saturating_add(elapsed);
        UNIX_EPOCH.checked_add(now).unwrap_or(UNIX_EPOCH)
    }
}

/// Returns the Unix time, or zero for times before 1970.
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
    fn the_earliest_estimate_of_the_last_retention_counts() {
        let days = |days: u64| Duration::from_hours(24 * days);
        // Each reading is (days since the start, day reported by the database, expected earliest day).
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
                readings.add(UNIX_EPOCH + days(said), days(elapsed));
                let earliest = readings.earliest(days(elapsed), days(15));
                assert_eq!(earliest, UNIX_EPOCH + days(counts), "{what}, day {elapsed}");
            }
        }
    }
}
