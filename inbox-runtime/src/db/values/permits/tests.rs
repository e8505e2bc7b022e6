//! Simulates messages that arrive, wait and return late, for generated rates and disruptions.

use std::cmp::Reverse;
use std::collections::BinaryHeap;

use super::*;

const SEEDS: u64 = 200;

const MESSAGES: u32 = 1_000;

struct Simulation {
    permits: Permits,
    random: fastrand::Rng,
    interval: Duration,
    now: Duration,
    /// When each message asks next, and whether it has waited.
    due: BinaryHeap<Reverse<(Duration, bool)>>,
    calls: Vec<Duration>,
    requests: u32,
}

impl Simulation {
    /// Starts with a backlog that arrives at least as fast as the limit allows.
    fn new(seed: u64) -> Self {
        let mut random = fastrand::Rng::with_seed(seed);
        let interval = Duration::from_micros(1_000 << random.u32(0..14));
        let gap = interval.mul_f64(random.f64().powi(4) * 0.9);
        Self {
            permits: Permits::default(),
            due: (0..MESSAGES).map(|n| Reverse((gap * n, false))).collect(),
            random,
            interval,
            now: Duration::ZERO,
            calls: Vec::new(),
            requests: 0,
        }
    }

    fn pass(&mut self, time: Duration) {
        self.permits.advance(time);
        self.now += time;
    }

    fn run_until_calls(&mut self, calls: u32) {
        while self.calls.len() < calls as usize
            && let Some(Reverse((at, has_priority))) = self.due.pop()
        {
            let waited = at.saturating_sub(self.now).as_micros();
            self.pass(Duration::from_micros(waited.try_into().unwrap_or(0)));
            let patience = if has_priority {
                MAX_PATIENCE
            } else {
                MAX_PATIENCE / 2
            };
            let request = PermitRequest {
                consumer: "billing",
                has_priority,
                patience,
            };
            self.requests += 1;
            match self.permits.take(self.interval, request) {
                Grant::Permit(after) => {
                    assert!(after <= patience);
                    self.calls.push(self.now + after);
                }
                Grant::Ticket(after) => {
                    let lateness = Duration::from_millis(self.random.u64(1..50));
                    self.due.push(Reverse((self.now + after + lateness, true)));
                }
            }
        }
    }

    /// Runs the rest, and checks the spacing of all calls, and the use of the quota from `since`.
    fn finish(mut self, seed: u64, since: Duration) -> Self {
        self.run_until_calls(MESSAGES);
        assert_eq!(self.calls.len(), MESSAGES as usize, "seed {seed}");
        for [earlier, later] in self.calls.array_windows() {
            assert!(*later >= *earlier + self.interval, "seed {seed}");
        }
        let later = Vec::from_iter(self.calls.iter().filter(|at| **at >= since));
        let took = *later[later.len() - 1] - since;
        let used = self.interval.as_secs_f64() * later.len() as f64 / took.as_secs_f64();
        assert!(used > 0.9, "seed {seed}: {used} of the quota");
        self
    }
}

#[test]
fn a_backlog_uses_the_quota_and_each_message_asks_about_twice() {
    for seed in 0..SEEDS {
        let run = Simulation::new(seed).finish(seed, Duration::ZERO);
        assert!(
            run.requests <= MESSAGES * 5 / 2,
            "seed {seed}: {}",
            run.requests
        );
    }
}

#[test]
fn throttling_stops_all_permits_that_are_not_about_to_be_used() {
    for seed in 0..SEEDS {
        let mut run = Simulation::new(seed);
        run.run_until_calls(100);
        let (began, time) = (run.now, run.interval * run.random.u32(200..2_000));
        run.permits.throttle("billing", time);
        let run = run.finish(seed, began + time);
        let held = began + MAX_PATIENCE + Duration::from_micros(1)..began + time;
        assert!(!run.calls.iter().any(|at| held.contains(at)), "seed {seed}");
        assert!(
            run.requests <= MESSAGES * 4,
            "seed {seed}: {}",
            run.requests
        );
    }
}

#[test]
fn the_quota_is_used_again_after_a_stop() {
    for seed in 0..SEEDS {
        let mut run = Simulation::new(seed);
        run.run_until_calls(100);
        let time = run.interval * run.random.u32(200..2_000);
        run.pass(time);
        let since = run.now;
        let run = run.finish(seed, since);
        assert!(
            run.requests <= MESSAGES * 4,
            "seed {seed}: {}",
            run.requests
        );
    }
}

#[test]
fn an_operators_retries_end_the_throttling_and_apply_a_higher_rate() {
    for seed in 0..SEEDS {
        let mut run = Simulation::new(seed);
        run.interval *= 10;
        run.run_until_calls(100);
        run.permits
            .throttle("billing", Duration::from_hours(10_000));
        run.pass(MAX_PATIENCE);
        run.interval /= 10;
        let since = run.now;
        for calls in [200, 300] {
            run.permits.restart(Duration::ZERO);
            run.due = run.due.iter().map(|_| Reverse((run.now, true))).collect();
            run.run_until_calls(calls);
        }
        run.finish(seed, since);
    }
}

#[test]
fn a_new_message_waits_behind_the_tickets_but_may_take_an_unused_permit() {
    let (mut permits, second) = (Permits::default(), Duration::from_secs(1));
    let new = PermitRequest {
        consumer: "billing",
        has_priority: false,
        patience: MAX_PATIENCE,
    };
    let ticket = |seconds| Grant::Ticket(second * seconds - LEAD);
    let turns = [(); 4].map(|()| permits.take(second, new));
    assert_eq!(
        turns,
        [
            Grant::Permit(Duration::ZERO),
            ticket(1),
            ticket(2),
            ticket(3)
        ]
    );
    permits.advance(second);
    assert_eq!(permits.take(second, new), ticket(3));
    permits.advance(second);
    assert_eq!(permits.doubtful_queue(second), Some(second * 3));
    assert_eq!(permits.take(second, new), Grant::Permit(Duration::ZERO));
    assert_eq!(permits.take(second, new), ticket(3));
    assert_eq!(permits.doubtful_queue(second), None);
    permits.shorten_queue(Duration::ZERO);
    assert_eq!(permits.take(second, new), ticket(1));
}

#[test]
fn the_stored_form_does_not_change() {
    let stored = r#"{"last_permit":1,"held_until":-2,"next_ticket":3,"next_priority_ticket":4,"waits":{"billing":5}}"#;
    let written = serde_json::from_str::<Permits>(stored).and_then(|it| serde_json::to_string(&it));
    assert_eq!(written.ok().as_deref(), Some(stored));
}
