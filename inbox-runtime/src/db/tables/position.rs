//! Positions at which scans for due rows resume, so that their cost does not depend on the number of finished rows.
//!
//! While an old transaction is open, the server cannot remove the index entries of finished rows, and a scan from the
//! beginning reads them all. Most scans therefore resume at a position. A row can still appear behind that position,
//! for example if it commits late. An occasional *full* poll, which starts at the beginning, finds it.

use std::time::{Duration, Instant};

use crate::db::driver::dialect::Dialect;

/// A position in the order of `next_attempt_at` and `id`.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Position {
    /// Microseconds since 1970, or zero for the beginning, which also precedes all earlier times.
    pub(in crate::db) time: i64,
    pub(in crate::db) row: i64,
}

impl Position {
    pub(crate) const START: Self = Self { time: 0, row: 0 };

    pub(in crate::db) fn new(time: i64, row: i64) -> Self {
        let time = time.max(0);
        Self { time, row }
    }

    /// Returns the position before the rows that are due at `time`.
    pub(in crate::db) fn at(time: i64) -> Self {
        Self::new(time, 0)
    }

    /// Returns the farthest position that a scan at the time `now` may reach. A row gets its due time before it is
    /// committed, so this leaves 100 milliseconds for the commit.
    pub(in crate::db) fn horizon(now: i64) -> Self {
        Self::at(now.saturating_sub(100_000))
    }

    pub(crate) fn plus(self, time: Duration) -> Self {
        let microseconds = i64::try_from(time.as_micros()).unwrap_or_default();
        Self::at(self.time.saturating_add(microseconds))
    }

    /// Returns an expression for the position's time, or `None` at the beginning.
    pub(in crate::db) fn timestamp<Db: Dialect>(self) -> Option<String> {
        let now = Db::epoch_microseconds(Db::CURRENT_TIME);
        (self.time > 0).then(|| Db::now_plus(&format!("({} - ({now}))", self.time)))
    }

    /// Returns the condition that a row's due time is not before this position.
    pub(in crate::db) fn since<Db: Dialect>(self) -> String {
        match self.timestamp::<Db>() {
            Some(time) => format!("next_attempt_at >= {time}"),
            None => "TRUE".to_owned(),
        }
    }
}

/// Returns an expression for a due row's [`Position::time`]. An operator may have set a time such as `-infinity`.
pub(in crate::db) fn due_time<Db: Dialect>() -> String {
    let time = Db::epoch_microseconds("next_attempt_at");
    format!("COALESCE(CASE WHEN next_attempt_at > '1970-01-02' THEN {time} END, 0)")
}

/// Schedules full polls. The pause after one is 20 times its duration, up to 10 seconds, and at least `min_pause`.
#[derive(Debug)]
pub(crate) struct FullPolls {
    min_pause: Duration,
    next_at: Instant,
}

impl FullPolls {
    const MAX_PAUSE: Duration = Duration::from_secs(10);

    pub(crate) fn new(min_pause: Duration) -> Self {
        let next_at = Instant::now();
        Self { min_pause, next_at }
    }

    /// Returns the time until the next full poll, or zero if it is due.
    pub(crate) fn time_left(&self) -> Duration {
        self.next_at.saturating_duration_since(Instant::now())
    }

    /// Records that a full poll has just ended.
    pub(crate) fn record(&mut self, took: Duration) {
        let pause = took.saturating_mul(20).min(Self::MAX_PAUSE);
        self.next_at = Instant::now() + pause.max(self.min_pause);
    }
}
