//! Tracks which tick is due, even if the clock jumps.

use std::time::Duration;

use jiff::Timestamp;

use super::schedule::Schedule;

/// Limits each sleep, because timers pause while the machine is suspended and ignore clock changes.
const MAX_WAIT: Duration = Duration::from_secs(1);

/// A position in a schedule.
pub(super) struct TickCursor {
    pub(super) name: String,
    schedule: Schedule,
    catch_up: Duration,
    /// All ticks up to this time were taken or skipped.
    passed: Timestamp,
    /// The first tick after `passed`.
    next: Option<Timestamp>,
    /// Where ticks were last skipped from. The clock may have been wrong.
    skipped_after: Option<Timestamp>,
}

impl TickCursor {
    /// Starts with the first tick `after` a time. [`take`](Self::take) skips those that are older than `catch_up`.
    pub(super) fn new(
        name: String,
        schedule: Schedule,
        catch_up: Duration,
        after: Timestamp,
    ) -> Self {
        let mut cursor = Self {
            name,
            schedule,
            catch_up,
            passed: after,
            next: None,
            skipped_after: None,
        };
        cursor.move_to(after);
        cursor
    }

    /// Takes the oldest tick that is due.
    pub(super) fn take(&mut self, now: Timestamp) -> Option<Timestamp> {
        let horizon = self.horizon(now);
        if now < self.passed {
            // The clock was set back. Waiting for it could take years, and repeated ticks are only duplicates.
            let after = self.skipped_after.take().map_or(now, |it| it.min(now));
            self.move_to(after.max(horizon));
        } else if let Some(missed) = self.next.filter(|next| *next <= horizon) {
            tracing::warn!(
                schedule = self.name,
                from = %missed,
                until = %horizon,
                catch_up = ?self.catch_up,
                "skipping ticks that are older than `catch_up` or the retention"
            );
            self.skipped_after = Some(self.passed);
            self.move_to(horizon);
        }
        let due = self.next.filter(|next| *next <= now)?;
        self.move_to(due);
        Some(due)
    }

    /// Returns how long to wait before checking the clock again.
    pub(super) fn wait(&self, now: Timestamp) -> Duration {
        let left = self
            .next
            .and_then(|next| now.duration_until(next).try_into().ok());
        left.unwrap_or(MAX_WAIT).min(MAX_WAIT)
    }

    /// Returns the time up to which ticks are too old to send.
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
        let mut cursor = TickCursor::new(
            "settle".into(),
            schedule,
            Duration::from_hours(2),
            at("01:30"),
        );
        for (what, now, expected) in [
            ("the start", "05:30", &["04:00", "05:00"][..]),
            ("too early", "05:59:59.999", &[]),
            ("on time", "06:00", &["06:00"]),
            ("once", "06:00", &[]),
            ("a jump ahead", "20:30", &["19:00", "20:00"]),
            ("and back", "07:30", &["07:00"]),
        ] {
            let taken: Vec<_> = from_fn(|| cursor.take(at(now))).collect();
            let expected: Vec<_> = expected.iter().map(|time| at(time)).collect();
            assert_eq!(taken, expected, "{what}");
        }
        assert_eq!(cursor.wait(at("07:30")), MAX_WAIT);
        assert_eq!(cursor.wait(at("07:59:59.8")), Duration::from_millis(200));
    }
}
