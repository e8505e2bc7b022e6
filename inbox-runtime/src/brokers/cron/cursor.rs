//! Which tick is due, by a clock that may jump.

use std::time::Duration;

use jiff::Timestamp;

use super::schedule::Schedule;

/// Timers stand still while a machine sleeps, and do not follow a clock that is set.
const MAX_WAIT: Duration = Duration::from_secs(1);

/// A place in a schedule.
pub(super) struct Cursor {
    pub(super) name: String,
    schedule: Schedule,
    catch_up: Duration,
    /// The ticks up to here were taken or skipped.
    passed: Timestamp,
    /// The first one after that.
    next: Option<Timestamp>,
}

impl Cursor {
    /// Starts `catch_up` before `now`: only the claims know which of those ticks were missed.
    pub(super) fn new(
        name: String,
        schedule: Schedule,
        catch_up: Duration,
        now: Timestamp,
    ) -> Self {
        let mut cursor = Self {
            name,
            schedule,
            catch_up,
            passed: now,
            next: None,
        };
        cursor.move_to(cursor.horizon(now));
        cursor
    }

    /// Takes the oldest tick that is due.
    pub(super) fn take(&mut self, now: Timestamp) -> Option<Timestamp> {
        let horizon = self.horizon(now);
        if now < self.passed {
            // The clock was set back. Waiting for it could take years, and a tick that comes again is a duplicate.
            self.move_to(horizon);
        } else if let Some(missed) = self.next.filter(|next| *next <= horizon) {
            tracing::warn!(
                schedule = self.name,
                from = %missed,
                until = %horizon,
                catch_up = ?self.catch_up,
                "this instance skips ticks that are too old: it was held up, or its clock jumped; raise `catch_up` if they \
                 should run however late"
            );
            self.move_to(horizon);
        }
        let due = self.next.filter(|next| *next <= now)?;
        self.move_to(due);
        Some(due)
    }

    /// How long to wait before the next look at the clock.
    pub(super) fn wait(&self, now: Timestamp) -> Duration {
        let left = self
            .next
            .and_then(|next| now.duration_until(next).try_into().ok());
        left.unwrap_or(MAX_WAIT).min(MAX_WAIT)
    }

    /// The ticks up to here are too old.
    fn horizon(&self, now: Timestamp) -> Timestamp {
        now.checked_sub(self.catch_up)
            .unwrap_or(Timestamp::UNIX_EPOCH)
    }

    fn move_to(&mut self, time: Timestamp) {
        (self.passed, self.next) = (time, self.schedule.after(time));
    }
}

#[cfg(test)]
mod tests {
    use std::iter::from_fn;

    use super::*;

    #[test]
    fn ticks_are_caught_up_within_bounds_whatever_the_clock_does() {
        let at = |time: &str| format!("2026-12-24T{time}Z").parse().unwrap();
        let schedule = Schedule::new("@hourly", "UTC").unwrap();
        let mut cursor = Cursor::new(
            "settle".into(),
            schedule,
            Duration::from_hours(2),
            at("05:30"),
        );
        for (what, now, expected) in [
            ("the start", "05:30", &["04:00", "05:00"][..]),
            ("too early", "05:59:59.999", &[]),
            ("on time", "06:00", &["06:00"]),
            ("once", "06:00", &[]),
            ("a jump ahead", "20:30", &["19:00", "20:00"]),
            ("and back", "07:30", &["06:00", "07:00"]),
        ] {
            let taken: Vec<_> = from_fn(|| cursor.take(at(now))).collect();
            let expected: Vec<_> = expected.iter().map(|time| at(time)).collect();
            assert_eq!(taken, expected, "{what}");
        }
        assert_eq!(cursor.wait(at("07:30")), MAX_WAIT);
        assert_eq!(cursor.wait(at("07:59:59.8")), Duration::from_millis(200));
    }
}
