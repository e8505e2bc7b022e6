//! Deploys builds that add, remove, rename, split and merge consumers, in a random order.
//!
//! Each message must run once for exactly the consumers that one recorded build has for its type, and in order. A
//! message is delivered once here, because a copy that reaches a renamed consumer is applied again.

use std::collections::{BTreeMap, BTreeSet};

use fastrand::Rng;
use inbox_guarantees::subscribers::{numbered, ordered, stored};
use inbox_guarantees::{Running, Sandbox, TestDatabase, accept_ids, on_each_database_tiered};
use inbox_runtime::SourceConfig;
use inbox_runtime::admin::Retirement;

const TYPES: [&str; 2] = ["x", "y"];
const X: &[&str] = &["x"];
const Y: &[&str] = &["y"];
const STEPS: usize = 12;

/// The types of each consumer. The consumers `b` and `d` are stored.
type Build = &'static [(&'static str, &'static [&'static str])];

const BUILDS: [Build; 9] = [
    &[("a", &TYPES)],
    &[("a", X)],
    &[("a", &TYPES), ("b", &TYPES)],
    &[("a", &TYPES), ("b", X)],
    &[("a", &TYPES), ("c", &TYPES)],
    &[("a", X), ("d", Y)],
    &[("a", &TYPES), ("b", X), ("c", &TYPES)],
    &[("c", &TYPES)],
    &[("d", Y), ("b", X)],
];

type Consumers = BTreeSet<&'static str>;

fn takers(build: Build, name: &str) -> Consumers {
    build
        .iter()
        .filter(|(_, types)| types.contains(&name))
        .map(|(it, _)| *it)
        .collect()
}

struct Fleet<Db: TestDatabase> {
    sandbox: Sandbox<Db>,
    running: Vec<(Build, Running)>,
    /// The builds that have started, oldest first, each with its retired consumers.
    recorded: Vec<(Build, Consumers)>,
    /// For each message, the sets of consumers that may run it: one for each process that could have received it.
    expected: Vec<BTreeSet<Consumers>>,
}

impl<Db: TestDatabase> Fleet<Db> {
    async fn start(&mut self, build: Build) {
        let builder = || {
            let handler = |&(name, types)| match name {
                "b" | "d" => stored(name, types),
                _ => ordered(name, types),
            };
            let source =
                SourceConfig::new(self.sandbox.broker.queue("orders")).ignore_unknown_types();
            self.sandbox.build_with(source, build.iter().map(handler))
        };
        let inbox = match builder().build().await {
            Ok(inbox) => inbox,
            Err(refused) => {
                accept_ids(&self.sandbox.admin().await, &refused).await;
                builder().build().await.unwrap()
            }
        };
        let running = Running::start(inbox);
        running.until_ready().await;
        // Only a new subscription waits for the others' polls, and the model needs them to know the latest start too.
        tokio::time::sleep(std::time::Duration::from_millis(400)).await;
        self.running.push((build, running));
        self.recorded.retain(|(it, _)| *it != build);
        self.recorded.push((build, Consumers::new()));
    }

    async fn publish(&mut self, name: &str) {
        let outcome = |(build, _): &(Build, _)| {
            let own = takers(build, name);
            let mut recorded = self
                .recorded
                .iter()
                .rev()
                .map(|(it, retired)| &takers(it, name) - retired);
            recorded
                .find(|it| it.is_superset(&own) && *it != own)
                .unwrap_or(own)
        };
        self.expected
            .push(self.running.iter().map(outcome).collect());
        self.sandbox
            .deliver(numbered(self.expected.len() - 1, name))
            .await;
    }

    async fn stop(&mut self, keep: usize) {
        while self.running.len() > keep {
            self.running.remove(0).1.stop().await;
        }
    }

    /// Retires a consumer that has nothing waiting, so that no expected message is deleted.
    async fn retire(&mut self, name: &'static str) {
        let (admin, retirement) = (self.sandbox.admin().await, Retirement::new(name));
        if admin.count_kept(&retirement).await.is_ok_and(|it| it == 0) {
            assert_eq!(admin.retire(&retirement).await.unwrap(), 0);
            self.recorded
                .iter_mut()
                .for_each(|(_, retired)| _ = retired.insert(name));
            tokio::time::sleep(std::time::Duration::from_millis(400)).await;
        }
    }

    /// Lets every consumer finish what was kept for it, and compares the ledger with the model.
    async fn check(mut self, seed: u64) {
        self.stop(0).await;
        let all = [
            ordered("a", &TYPES),
            stored("b", &TYPES),
            ordered("c", &TYPES),
            stored("d", &TYPES),
        ];
        let running = self
            .sandbox
            .deploy(self.sandbox.broker.queue("orders"), all)
            .await;
        self.sandbox
            .until_count(0, "inbox_messages WHERE status <> 'done'")
            .await;
        running.stop().await;
        let mut run = BTreeMap::<usize, Consumers>::new();
        for consumer in ["a", "b", "c", "d"] {
            let ids = self.sandbox.run_by(consumer).await;
            let numbers = Vec::from_iter(ids.iter().map(|it| it[2..].parse::<usize>().unwrap()));
            assert!(
                numbers.is_sorted_by(|one, next| one < next),
                "seed {seed}: `{consumer}` ran {numbers:?}"
            );
            numbers
                .into_iter()
                .for_each(|it| _ = run.entry(it).or_default().insert(consumer));
        }
        for (number, expected) in self.expected.iter().enumerate() {
            let run = run.remove(&number).unwrap_or_default();
            assert!(
                expected.contains(&run),
                "seed {seed}: m-{number} ran in {run:?}, not in one of {expected:?}"
            );
        }
        assert_eq!(self.sandbox.dead_letters().await, [""; 0], "seed {seed}");
    }
}

async fn run<Db: TestDatabase>(seed: u64) {
    let rng = &mut Rng::with_seed(seed);
    let mut fleet = Fleet {
        sandbox: Db::fresh(4).await,
        running: Vec::new(),
        recorded: Vec::new(),
        expected: Vec::new(),
    };
    fleet.start(BUILDS[0]).await;
    for _ in 0..STEPS {
        let build = rng.choice(BUILDS).unwrap();
        match rng.u8(..8) {
            // A canary, or the start of a rolling deploy.
            0..3 => {
                fleet.stop(1).await;
                fleet.start(build).await;
            }
            // A failed deploy.
            3 => {
                fleet.start(build).await;
                fleet.running.pop().unwrap().1.stop().await;
            }
            // A rollback.
            4 | 5 => {
                let earlier = rng.choice(&fleet.recorded).unwrap().0;
                fleet.stop(0).await;
                fleet.start(earlier).await;
            }
            6 => fleet.stop(1).await,
            _ => fleet.retire(rng.choice(["b", "c", "d"]).unwrap()).await,
        }
        for _ in 0..3 {
            fleet.publish(rng.choice(TYPES).unwrap()).await;
        }
    }
    fleet.check(seed).await;
}

on_each_database_tiered!(
    /// `INBOX_MODEL_SEED` and `INBOX_MODEL_STEPS` apply here too.
    #[tokio::test(flavor = "multi_thread")]
    async fn a_message_runs_for_the_consumers_of_one_build() {
        let setting = |name| {
            std::env::var(name)
                .ok()
                .map(|it| it.parse::<u64>().unwrap())
        };
        let first = setting("INBOX_MODEL_SEED").unwrap_or(0);
        let sequences = setting("INBOX_MODEL_STEPS").unwrap_or(500).div_ceil(250);
        for seed in first..first + sequences {
            run::<Db>(seed).await;
        }
    }
);
