//! Plays generated traffic against the rules, with a model of the queues and of the task that gives out turns.

use std::collections::VecDeque;

use super::*;

const CONSUMERS: [&str; 3] = ["mailing", "invoices", "resets"];

const TICK: i64 = 5_000;

struct World {
    permits: Permits,
    now: i64,
    /// The steps that ask for a permit next, by time: each with its consumer, its standing and when it arrived.
    asking: BTreeMap<(i64, u64), (usize, Standing, i64)>,
    queues: [VecDeque<i64>; 3],
    is_paused: [bool; 3],
    /// The time, the consumer and the wait of each call.
    calls: Vec<(i64, usize, i64)>,
    requests: u64,
    random: fastrand::Rng,
}

impl World {
    fn new(seed: u64, interval: i64) -> Self {
        Self {
            permits: Permits {
                interval,
                ..Permits::default()
            },
            now: 0,
            asking: BTreeMap::new(),
            queues: Default::default(),
            is_paused: [false; 3],
            calls: Vec::new(),
            requests: 0,
            random: fastrand::Rng::with_seed(seed),
        }
    }

    fn ask(&mut self, after: i64, step: (usize, Standing, i64)) {
        self.requests += 1;
        self.asking.insert((self.now + after, self.requests), step);
    }

    fn arrive(&mut self, consumer: usize, count: usize) {
        (0..count).for_each(|_| self.ask(0, (consumer, Standing::New, self.now)));
    }

    fn run(&mut self, time: i64) {
        for _ in 0..time / TICK {
            while let Some(due) = self
                .asking
                .first_entry()
                .filter(|it| it.key().0 <= self.now)
            {
                let step = due.remove();
                self.answer(step);
            }
            let until = Permits::needs_turns_until(duration(self.permits.interval), Duration::ZERO);
            if self.now % SECOND == 0 && self.permits.turn_after().is_some_and(|it| it <= until) {
                self.give_turns();
            }
            self.now += TICK;
            self.permits.advance(TICK);
        }
    }

    fn answer(&mut self, (consumer, standing, since): (usize, Standing, i64)) {
        let request = PermitRequest {
            standing,
            patience: match standing {
                Standing::New => Duration::from_millis(48),
                Standing::Returned => SHORT_WAIT,
                // A message with concurrent steps, one of which is always calling.
                Standing::Begun => Duration::MAX,
            },
            ..request(CONSUMERS[consumer])
        };
        match self.permits.take(&request) {
            Grant::Permit(wait, _) => {
                let at = self.now + micros(wait);
                self.calls.push((at, consumer, at - since));
                if standing == Standing::Begun {
                    self.ask(TICK, (consumer, standing, self.now));
                }
            }
            Grant::AskAgain(wait) if standing == Standing::Begun => {
                self.ask(micros(wait).max(TICK), (consumer, standing, since));
            }
            Grant::AskAgain(wait) | Grant::Turn(wait) => {
                self.ask(
                    micros(wait).max(TICK),
                    (consumer, Standing::Returned, since),
                );
            }
            Grant::Queued(_) if standing == Standing::New => self.queues[consumer].push_back(since),
            Grant::Queued(_) => self.queues[consumer].push_front(since),
        }
    }

    fn give_turns(&mut self) {
        let running = Vec::from_iter((0..3).filter(|&it| !self.is_paused[it]));
        let queues = running.iter().map(|&it| {
            (
                CONSUMERS[it],
                std::iter::repeat_n(it, self.queues[it].len()),
            )
        });
        let count = self.permits.free_turns(TURNS_AHEAD);
        for (consumer, at) in self.permits.give_turns(count, queues.collect()) {
            let (since, early) = (
                self.queues[consumer].pop_front().unwrap(),
                self.random.i64(20_000..500_000),
            );
            self.ask(at - early, (consumer, Standing::Returned, since));
        }
        for consumer in running.into_iter().filter(|&it| self.queues[it].is_empty()) {
            self.permits.set_queued(CONSUMERS[consumer], 0);
        }
    }

    /// Runs for this many intervals, but at least ten seconds. Returns each consumer's share of the permits in that time.
    fn shares(&mut self, intervals: i64) -> [f64; 3] {
        let (from, time) = (
            self.now,
            (intervals * self.permits.interval).max(10 * SECOND),
        );
        self.run(time);
        [0, 1, 2].map(|consumer| {
            let calls = self
                .calls
                .iter()
                .filter(|it| it.1 == consumer && (from..self.now).contains(&it.0));
            calls.count() as f64 * self.permits.interval as f64 / time as f64
        })
    }
}

const fn request(consumer: &'static str) -> PermitRequest {
    PermitRequest {
        consumer,
        standing: Standing::Returned,
        lead: Duration::ZERO,
        patience: SHORT_WAIT,
        expired: None,
        may_queue: true,
    }
}

const INTERVALS: [i64; 4] = [20_000, 105_000, 1_050_000, 3_000_000];

#[test]
fn calls_keep_their_distance_and_avoid_holds_whatever_happens() {
    for (seed, interval) in (0..12).zip(INTERVALS.into_iter().cycle()) {
        let (mut world, mut holds) = (World::new(seed, interval), Vec::new());
        for number in 0..40 {
            let (consumer, size) = (world.random.usize(..3), world.random.usize(1..8));
            match world.random.u8(..8) {
                0 => world.is_paused[consumer] ^= true,
                1 => {
                    assert!(
                        world
                            .permits
                            .throttle(number, Duration::from_secs(size as u64))
                    );
                    holds.push(world.now + 2 * MAX_ADVANCE + 1..world.now + size as i64 * SECOND);
                }
                _ => world.arrive(consumer, size * size),
            }
            let time = world.random.i64(0..2 * SECOND);
            world.run(time);
        }
        let times = Vec::from_iter(world.calls.iter().map(|it| it.0));
        assert!(
            times.len() > 2 && times.is_sorted_by(|one, next| next - one >= interval),
            "seed {seed}"
        );
        assert!(
            !times
                .iter()
                .any(|at| holds.iter().any(|it| it.contains(at))),
            "seed {seed}"
        );
    }
}

#[test]
fn consumers_share_the_whole_quota_and_a_paused_one_takes_none() {
    for interval in INTERVALS {
        let mut world = World::new(0, interval);
        world.arrive(0, 3000);
        world.run(SECOND);
        world.arrive(1, 3000);
        world.run(5 * SECOND);
        let shares = world.shares(20);
        assert!(
            shares[..2].iter().all(|it| (0.44..0.56).contains(it)),
            "{interval}: {shares:?}"
        );
        world.is_paused[0] = true;
        world.run(4 * SECOND);
        let shares = world.shares(20);
        assert!(
            shares[0] == 0.0 && shares[1] > 0.94,
            "{interval}: {shares:?}"
        );
    }
}

#[test]
fn a_single_message_passes_the_backlog_of_another_consumer() {
    for (seed, interval) in (0..12).zip(INTERVALS.into_iter().cycle()) {
        let mut world = World::new(seed, interval);
        world.arrive(0, 3000);
        let time = world.random.i64(-SECOND..5 * SECOND).max(0);
        world.run(time);
        world.arrive(2, 1);
        world.run(10 * SECOND);
        let (_, _, waited) = *world.calls.iter().find(|it| it.1 == 2).unwrap();
        let limit = if interval < SECOND {
            SECOND
        } else {
            micros(TURNS_AHEAD) + 2 * interval
        };
        assert!(waited <= limit, "seed {seed}: {waited}");
    }
}

#[test]
fn messages_with_many_steps_leave_another_consumer_its_share() {
    for (seed, interval) in (0..12).zip([20_000, 105_000, 525_000, 1_050_000].into_iter().cycle()) {
        let mut world = World::new(seed, interval);
        (0..16).for_each(|_| world.ask(0, (0, Standing::Begun, 0)));
        let time = world.random.i64(SECOND..5 * SECOND);
        world.run(time);
        world.arrive(2, 1);
        world.run(2 * interval + SECOND / 4);
        assert!(world.calls.iter().any(|it| it.1 == 2), "seed {seed}");
        world.arrive(1, 3000);
        world.run(5 * SECOND);
        let shares = world.shares(40);
        assert!(
            shares[..2].iter().all(|it| *it > 0.2),
            "seed {seed}: {shares:?}"
        );
    }
}

#[test]
fn a_steady_stream_does_not_starve_a_backlog() {
    let mut world = World::new(0, 100_000);
    world.arrive(0, 3000);
    for _ in 0..300 {
        world.arrive(1, 1);
        world.run(105_000);
    }
    let backlog = world.calls.iter().filter(|it| it.1 == 0).count();
    assert!(
        backlog * 5 > world.calls.len() * 2,
        "{backlog} of {}",
        world.calls.len()
    );
}

#[test]
fn a_raised_rate_moves_the_queue_up_within_seconds() {
    let mut world = World::new(0, 60 * SECOND);
    world.arrive(0, 40);
    world.run(10 * SECOND);
    world.permits.set_interval(Duration::from_millis(100));
    world.arrive(0, 1);
    world.run(7 * SECOND);
    assert_eq!(world.calls.len(), 41);
}

#[test]
fn only_the_first_refusal_of_a_message_starts_a_hold() {
    let (mut permits, time) = (Permits::default(), Duration::from_secs(30));
    for (message, holds) in [(1, true), (1, false), (2, true), (1, false), (2, false)] {
        assert_eq!(
            (permits.throttle(message, time), permits.hold().is_some()),
            (holds, holds)
        );
        permits.advance(micros(time));
    }
    assert!(permits.throttle(3, time) && permits.end_hold());
    assert!(!permits.throttle(3, time) && !permits.end_hold());
}

#[test]
fn an_expired_permit_is_moved_unless_another_has_followed() {
    let mut permits = Permits {
        interval: 60 * SECOND,
        ..Permits::default()
    };
    let late = |number| PermitRequest {
        expired: Some(number),
        ..request("sms")
    };
    let Grant::Permit(_, first) = permits.take(&request("sms")) else {
        panic!()
    };
    permits.advance(SECOND);
    assert!(matches!(
        permits.take(&late(first)),
        Grant::Permit(Duration::ZERO, _)
    ));
    assert!(matches!(permits.take(&late(first)), Grant::Queued(_)));
    assert_eq!(permits.next_permit(), 60 * SECOND);
}

#[test]
fn extreme_values_do_not_overflow() {
    for time in [i64::MIN, -1, 0, i64::MAX] {
        let state = format!(
            r#"{{"interval":{},"last_permit":{time},"last_turn":{time},"last_promise":{time},"hold":[{time},{time}],
                "consumers":{{"sms":{{"served":{time},"queued":{}}}}}}}"#,
            time.max(1),
            u64::MAX
        );
        let mut permits: Permits = serde_json::from_str(&state).unwrap();
        permits.advance(1);
        for standing in [Standing::New, Standing::Begun] {
            let (Grant::Permit(wait, _)
            | Grant::AskAgain(wait)
            | Grant::Turn(wait)
            | Grant::Queued(wait)) = permits.take(&PermitRequest {
                standing,
                ..request("sms")
            });
            assert!(wait <= HandlerError::MAX_DELAY);
        }
        permits.give_turns(permits.free_turns(TURNS_AHEAD).min(2), vec![("sms", 0..2)]);
        assert!(permits.turn_after() <= Some(permits.expires_at()));
    }
}
