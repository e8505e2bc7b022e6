//! When the relay looks at the outbox next, and how long it lets messages gather.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

/// Timers count in milliseconds, so this is until their next tick.
const SHORTEST_WAIT: Duration = Duration::from_micros(250);

const QUIET: Duration = Duration::from_millis(10);

const LINGER_FOR_EACH: Duration = Duration::from_millis(2);

/// What a busy relay adds to the way of a message, at most.
const LONGEST_LINGER: Duration = Duration::from_millis(50);

pub(super) struct Pace {
    poll_interval: Duration,
    look_at: Instant,
    /// When a transaction of the application last wrote to the outbox.
    written_at: Option<Instant>,
    /// When rows are due that this relay has put off.
    due: BTreeSet<Instant>,
}

impl Pace {
    pub(super) const fn new(poll_interval: Duration, now: Instant) -> Self {
        Self {
            poll_interval,
            look_at: now,
            written_at: None,
            due: BTreeSet::new(),
        }
    }

    pub(super) fn look_at(&self) -> Instant {
        self.due
            .first()
            .map_or(self.look_at, |due| self.look_at.min(*due))
    }

    pub(super) fn note_due(&mut self, moment: Instant) {
        self.due.insert(moment);
    }

    pub(super) fn look_by(&mut self, moment: Instant) {
        self.look_at = self.look_at.min(moment);
    }

    /// Nobody tells us when that transaction commits. So the looks come soon, and then ever less often.
    ///
    /// Returns whether to begin a round at once: most transactions publish last, and have committed by the time it reads.
    /// Only after a quiet time, or one long transaction would cause a round for each of its messages.
    pub(super) fn note_write(&mut self, now: Instant) -> bool {
        self.look_by(now + SHORTEST_WAIT);
        let before = self.written_at.replace(now);
        before.is_none_or(|before| now - before >= QUIET)
    }

    pub(super) fn note_look(&mut self, now: Instant) {
        self.due.retain(|due| *due > now);
        let since_write = self.written_at.map_or(Duration::MAX, |at| now - at);
        self.look_at = now + since_write.max(SHORTEST_WAIT).min(self.poll_interval);
    }
}

/// The pause after a round that has emptied the outbox: none after one message, longer the more came together. A round
/// costs about as much as twenty messages in it, which handlers would pay for under load.
pub(super) fn linger(messages: usize) -> Duration {
    let others = u32::try_from(messages.saturating_sub(1)).unwrap_or(u32::MAX);
    LINGER_FOR_EACH.saturating_mul(others).min(LONGEST_LINGER)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_look_forgets_what_is_due_before_the_next_poll() {
        let (start, second) = (Instant::now(), Duration::from_secs(1));
        let mut pace = Pace::new(60 * second, start);
        pace.note_due(start + 5 * second);
        pace.note_due(start + second);
        let looks = (0..4).map(|_| {
            let now = pace.look_at();
            pace.note_look(now);
            (now - start).as_secs()
        });
        assert_eq!(Vec::from_iter(looks), [0, 1, 5, 65]);
    }

    #[test]
    fn only_a_write_after_a_quiet_time_begins_a_round() {
        let start = Instant::now();
        let mut pace = Pace::new(Duration::from_secs(1), start);
        let rounds = [0, 1, 9, 18, 40].map(|at| pace.note_write(start + Duration::from_millis(at)));
        assert_eq!(rounds, [true, false, false, false, true]);
    }

    #[test]
    fn looks_after_a_write_come_ever_less_often_until_they_are_polls() {
        let start = Instant::now();
        let mut pace = Pace::new(Duration::from_millis(20), start);
        pace.note_look(start);
        pace.note_write(start);
        let looks = (0..10).map(|_| {
            let now = pace.look_at();
            pace.note_look(now);
            (now - start).as_millis()
        });
        assert_eq!(Vec::from_iter(looks), [0, 0, 1, 2, 4, 8, 16, 32, 52, 72]);
    }
}
