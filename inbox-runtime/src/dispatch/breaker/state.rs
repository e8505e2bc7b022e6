//! The state of one circuit breaker. It knows nothing about jobs.

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicU32, AtomicU64};
use std::time::{Duration, Instant};

use parking_lot::Mutex;

use crate::observe::Counters;
use crate::settings::CircuitBreaker;

/// The maximum time for which a failed probe is parked.
const MAX_PROBE_DELAY: Duration = Duration::from_mins(5);

pub(in crate::dispatch) struct Breaker {
    settings: CircuitBreaker,
    /// The permanent failures since the last success. Written only while `open` is locked.
    failures: AtomicU32,
    open: Mutex<Option<Open>>,
    created_at: Instant,
    /// Nanoseconds from `created_at` to the last success, or zero.
    last_success: AtomicU64,
    /// Exposes the state to health checks.
    counters: Arc<Counters>,
}

struct Open {
    since: Instant,
    interval: Duration,
    /// Indexed by [`Probe`], so that returning probes cannot crowd out new messages.
    next_probe: [Instant; 2],
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Probe {
    New,
    /// The message was parked before.
    Returning,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Admission {
    Closed,
    /// The message may run as a probe.
    HalfOpen,
    /// The message must wait. The next probe is due after this time.
    Open(Duration),
}

impl Breaker {
    pub(super) fn new(settings: CircuitBreaker, counters: &Arc<Counters>) -> Self {
        Self {
            settings,
            failures: AtomicU32::new(0),
            open: Mutex::default(),
            created_at: Instant::now(),
            last_success: AtomicU64::new(0),
            counters: Arc::clone(counters),
        }
    }

    pub(super) fn is_closed(&self) -> bool {
        self.failures.load(Relaxed) < self.settings.failure_threshold
    }

    pub(super) fn admit(&self, probe: Probe, now: Instant) -> Admission {
        let Some(open) = &mut *self.open.lock() else {
            return Admission::Closed;
        };
        let next = &mut open.next_probe[probe as usize];
        if now < *next {
            return Admission::Open(*next - now);
        }
        *next = now + open.interval;
        Admission::HalfOpen
    }

    /// Returns `true` if this failure opened the breaker.
    pub(super) fn on_failure(&self, now: Instant) -> bool {
        let (settings, mut open) = (self.settings, self.open.lock());
        let failures = self.failures.load(Relaxed).saturating_add(1);
        self.failures.store(failures, Relaxed);
        let opens = open.is_none() && failures >= settings.failure_threshold;
        if opens {
            *open = Some(Open {
                since: now,
                interval: settings.probe_interval,
                next_probe: [now + settings.probe_interval; 2],
            });
            self.counters.open_breakers.increment();
        }
        opens
    }

    /// Adds the latest error to the alert, if the breaker is open.
    pub(super) fn explain(&self, error: &str) {
        self.counters.open_breakers.explain(error);
    }

    /// Returns `true` if this success closed the breaker.
    pub(super) fn on_success(&self, now: Instant) -> bool {
        self.last_success.store(self.nanoseconds(now), Relaxed);
        self.failures.load(Relaxed) > 0 && self.close()
    }

    /// Forgets the failures so far. Returns `true` if the breaker was open.
    pub(super) fn close(&self) -> bool {
        let mut open = self.open.lock();
        self.failures.store(0, Relaxed);
        let closes = open.take().is_some();
        if closes {
            self.counters.open_breakers.decrement();
        }
        closes
    }

    /// Admits the next probe immediately, because this one showed nothing about the handler.
    pub(super) fn on_inconclusive(&self, probe: Probe, now: Instant) {
        if let Some(open) = &mut *self.open.lock() {
            open.next_probe[probe as usize] = now;
        }
    }

    /// Returns how long a failed probe is parked: a quarter of the time for which the breaker has been open.
    pub(super) fn probe_delay(&self, now: Instant) -> Duration {
        self.open.lock().as_ref().map_or(Duration::ZERO, |open| {
            let quarter = now.saturating_duration_since(open.since) / 4;
            quarter.min(MAX_PROBE_DELAY).max(open.interval)
        })
    }

    pub(super) fn has_succeeded_since(&self, time: Instant) -> bool {
        self.last_success.load(Relaxed) > self.nanoseconds(time)
    }

    fn nanoseconds(&self, time: Instant) -> u64 {
        let since = time.saturating_duration_since(self.created_at);
        since.as_nanos().try_into().unwrap_or(u64::MAX)
    }
}

#[cfg(test)]
mod tests {
    use Admission::{Closed, HalfOpen, Open};
    use Probe::{New, Returning};

    use super::*;
    use crate::observe::Alerts;

    #[test]
    fn it_opens_on_failures_in_a_row_admits_one_probe_per_interval_and_closes_on_a_success() {
        let settings = CircuitBreaker::default().failure_threshold(2);
        let breaker = Breaker::new(settings, &Arc::new(Counters::new(Alerts::default())));
        let at = |ms| breaker.created_at + Duration::from_millis(ms);
        assert!(!breaker.on_failure(at(0)) && !breaker.on_success(at(0)));
        assert!(!breaker.on_failure(at(0)) && breaker.is_closed());
        assert!(breaker.on_failure(at(0)) && !breaker.is_closed());

        let wait = |ms| Open(Duration::from_millis(ms));
        assert_eq!(breaker.admit(New, at(400)), wait(600));
        assert_eq!(breaker.admit(Returning, at(1000)), HalfOpen);
        assert_eq!(breaker.admit(New, at(1000)), HalfOpen);
        assert_eq!(breaker.admit(New, at(1100)), wait(900));
        breaker.on_inconclusive(New, at(1200));
        assert_eq!(breaker.admit(New, at(1200)), HalfOpen);
        assert_eq!(breaker.probe_delay(at(1200)), Duration::from_secs(1));
        assert_eq!(breaker.probe_delay(at(40_000)), Duration::from_secs(10));

        assert!(breaker.on_success(at(1300)));
        assert_eq!(breaker.admit(New, at(1300)), Closed);
        assert!(breaker.has_succeeded_since(at(1200)) && !breaker.has_succeeded_since(at(1400)));
    }
}
