//! Decides when the relay next polls the outbox, and how long it waits for more messages.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

/// Timers have millisecond resolution, so this waits until their next tick.
const MIN_WAIT: Duration = Duration::from_micros(250);

const QUIET: Duration = Duration::from_millis(10);

const LINGER_PER_MESSAGE: Duration = Duration::from_millis(2);

/// The maximum latency that a busy relay adds to a message.
const MAX_LINGER: Duration = Duration::from_millis(50);

pub(super) struct Schedule {
    poll_interval: Duration,
    poll_at: Instant,
    /// When an application transaction last wrote to the outbox.
    written_at: Option<Instant>,
    /// The due times of the rows that this relay has postponed.
    due: BTreeSet<Instant>,
}

impl Schedule {
    pub(super) const fn new(poll_interval: Duration, now: Instant) -> Self {
        Self {
            poll_interval,
            poll_at: now,
            written_at: None,
            due: BTreeSet::new(),
        }
    }

    pub(super) fn poll_at(&self) -> Instant {
        self.due
            .first()
            .map_or(self.poll_at, |due| self.poll_at.min(*due))
    }

    pub(super) fn record_due(&mut self, time: Instant) {
        self.due.insert(time);
    }

    pub(super) fn poll_by(&mut self, time: Instant) {
        self.poll_at = self.poll_at.min(time);
    }

    /// Records an application's write. Its commit time is unknown, so polls start soon and then back off.
    ///
    /// Returns `true` if a round should start immediately, because most transactions commit right after they publish.
    /// That happens only after a quiet period, or a long transaction would cause a round for each of its messages.
    pub(super) fn record_write(&mut self, now: Instant) -> bool {
        self.poll_by(now + MIN_WAIT);
        let before = self.written_at.replace(now);
        before.is_none_or(|before| now - before >= QUIET)
    }

    pub(super) fn record_poll(&mut self, now: Instant) {
        self.due.retain(|due| *due > now);
        let since_write = self.written_at.map_or(Duration::MAX, |at| now - at);
        self.poll_at = now + since_write.max(MIN_WAIT).min(self.poll_interval);
    }
}

/// Returns the pause after a round that emptied the outbox, which grows with the number of messages. A round's overhead
/// equals about 20 messages, so larger rounds leave more of the database to handlers.
pub(super) fn linger(messages: usize) -> Duration {
    let others = u32::try_from(messages.saturating_sub(1)).unwrap_or(u32::MAX);
    LINGER_PER_MESSAGE.saturating_mul(others).min(MAX_LINGER)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn polling_keeps_due_times_that_precede_the_next_regular_poll() {
        let (start, second) = (Instant::now(), Duration::from_secs(1));
        let mut schedule = Schedule::new(60 * second, start);
        schedule.record_due(start + 5 * second);
        schedule.record_due(start + second);
        let looks = (0..4).map(|_| {
            let now = schedule.poll_at();
            schedule.record_poll(now);
            (now - start).as_secs()
        });
        assert_eq!(Vec::from_iter(looks), [0, 1, 5, 65]);
    }

    #[test]
    fn only_a_write_after_a_quiet_time_begins_a_round() {
        let start = Instant::now();
        let mut schedule = Schedule::new(Duration::from_secs(1), start);
        let rounds =
            [0, 1, 9, 18, 40].map(|at| schedule.record_write(start + Duration::from_millis(at)));
        assert_eq!(rounds, [true, false, false, false, true]);
    }

    #[test]
    fn polls_after_a_write_back_off_to_the_poll_interval() {
        let start = Instant::now();
        let mut schedule = Schedule::new(Duration::from_millis(20), start);
        schedule.record_poll(start);
        schedule.record_write(start);
        let looks = (0..10).map(|_| {
            let now = schedule.poll_at();
            schedule.record_poll(now);
            (now - start).as_millis()
        });
        assert_eq!(Vec::from_iter(looks), [0, 0, 1, 2, 4, 8, 16, 32, 52, 72]);
    }
}
