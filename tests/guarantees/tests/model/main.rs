//! Runs random sequences of operations against a model and against each database, and compares them after every step.
//!
//! `INBOX_MODEL_STEPS` sets the minimum number of steps for each database, and `INBOX_MODEL_SEED` the seed of the first
//! sequence. A sequence that fails is shrunk, and printed with its seed.

#![allow(clippy::unwrap_used, clippy::expect_used)] // Any error should fail the test.

mod deploys;
mod ids;
mod local;
mod model;
mod operation;
mod process;
mod renames;
mod system;
mod version;

use std::collections::BTreeMap;
use std::panic::AssertUnwindSafe;
use std::time::{Duration, Instant};

use futures_util::FutureExt as _;
use inbox_guarantees::{TestDatabase, on_each_database};
use sqlx::Pool;

use crate::model::Model;
use crate::operation::{Operation, Setup, Step, sequence};
use crate::system::System;

/// How long a step may take. Most differences only show when this limit expires, so shrinking uses a shorter one.
/// That still exceeds the three seconds for which an inline delivery waits for the rows of its key.
const STEP_LIMIT: Duration = Duration::from_secs(60);
const SHRINKING_STEP_LIMIT: Duration = Duration::from_secs(4);
const SHRINKING_LIMIT: Duration = Duration::from_mins(3);

mod slow {
    use super::*;

    on_each_database!(
        #[tokio::test]
        async fn the_inbox_agrees_with_the_model_after_every_step() {
            explore::<Db>().await;
        }
    );
}

async fn explore<Db: TestDatabase>() {
    let (wanted, mut seed) = (
        setting("INBOX_MODEL_STEPS", 500),
        setting("INBOX_MODEL_SEED", 0),
    );
    let (sandbox, mut done, mut counts) = (Db::fresh(5).await, 0, BTreeMap::<_, usize>::new());
    while done < wanted {
        let (setup, steps) = sequence(seed as u64);
        let run = match Run::of(&sandbox.pool, setup, &steps, STEP_LIMIT).await {
            Ok(run) => run,
            Err(failed) => {
                eprintln!("shrinking the {} steps of seed {seed}", failed.steps.len());
                let trace = shrink(&sandbox.pool, setup, failed).await.trace.join("\n");
                panic!(
                    "these steps fail with {setup:?}:\n{trace}\nTo repeat this, set INBOX_MODEL_SEED={seed}"
                );
            }
        };
        for (name, count) in run.counts {
            *counts.entry(name).or_default() += count;
        }
        done += run.steps.len();
        eprintln!("{}: {done} of {wanted} steps, seed {seed}", Db::NAME);
        seed += 1;
    }
    for (name, count) in &counts {
        eprintln!("{:<12}{name:<20}{count:>8}", Db::NAME);
    }
    for event in [
        "crashes",
        "purged claims",
        "parked behind a row",
        "replays in order",
        "left their key",
        "Deploy",
        "ReplaceMailer",
        "ReplayCollision",
        "ReplayUnrouted",
        "Rerun",
        "Resend",
        "RetryUnrouted",
        "Rewind",
    ] {
        assert!(
            counts.get(event) > Some(&0),
            "no {event}; raise INBOX_MODEL_STEPS"
        );
    }
}

/// Removes ever smaller parts of a failed sequence. A try takes seconds, so removing one step at a time is too slow.
async fn shrink<Db: TestDatabase>(pool: &Pool<Db>, setup: Setup, mut failed: Run) -> Run {
    let (started, mut size) = (Instant::now(), failed.steps.len() / 2);
    while size > 0 {
        let mut start = 0;
        while start + size < failed.steps.len() && started.elapsed() < SHRINKING_LIMIT {
            let fewer = [&failed.steps[..start], &failed.steps[start + size..]].concat();
            match Run::of(pool, setup, &fewer, SHRINKING_STEP_LIMIT).await {
                Ok(_) => start += size,
                Err(shorter) => failed = shorter,
            }
        }
        size /= 2;
    }
    failed
}

/// The record of one sequence.
#[derive(Default)]
struct Run {
    /// The steps that applied, up to the first difference.
    steps: Vec<Step>,
    /// A description of each of those steps.
    trace: Vec<String>,
    /// The operations and events that occurred.
    counts: Vec<(String, usize)>,
}

impl Run {
    async fn of<Db: TestDatabase>(
        pool: &Pool<Db>,
        setup: Setup,
        steps: &[Step],
        step_limit: Duration,
    ) -> Result<Self, Self> {
        let (mut run, model) = (Self::default(), Model::new(setup));
        let system = System::start(pool, setup, &model, step_limit).await;
        match AssertUnwindSafe(run.perform(system, model, steps))
            .catch_unwind()
            .await
        {
            Ok(()) => Ok(run),
            Err(_) => Err(run),
        }
    }

    /// Panics at the first difference.
    async fn perform<Db: TestDatabase>(
        &mut self,
        mut system: System<Db>,
        mut model: Model,
        steps: &[Step],
    ) {
        let mut partitions = system.admin.partitions().await.unwrap().len();
        for &step in steps {
            let Some(message) = model.choose(step) else {
                continue;
            };
            let operation = format!("{:?}", step.operation);
            self.steps.push(step);
            model.apply(step, message);
            self.trace.push(describe(step, message, &model));
            system.apply(step, message, &model).await;
            if step.operation == Operation::Purge {
                let left = system.admin.partitions().await.unwrap().len();
                let dropped = std::mem::replace(&mut partitions, left).saturating_sub(left);
                self.count("dropped partitions", dropped);
                let purged = accept_purge(&system, &mut model, dropped > 0).await;
                self.count("purged claims", purged);
            }
            let snapshots = system.compare(&model).await;
            for (service, snapshot) in model.services.iter_mut().zip(snapshots) {
                for (number, message) in service.messages.iter_mut().enumerate() {
                    message.done_row = snapshot.done_rows.get(&number).copied();
                }
            }
            self.count(operation.split('(').next().unwrap(), 1);
            let events = &model.services[step.service].events;
            self.count("crashes", events.crashes.into());
            self.count("parked behind a row", events.parked_behind);
            self.count("replays in order", events.replays_in_order);
            self.count("left their key", events.left_key);
        }
    }

    fn count(&mut self, name: &str, count: usize) {
        self.counts.push((name.to_owned(), count));
    }
}

/// Describes a step, and the versions that run after it.
fn describe(step: Step, message: usize, model: &Model) -> String {
    let service = &model.services[step.service];
    let (consumer, mut operation) = (service.settings.consumer, format!("{:?}", step.operation));
    if step.operation.delivers() {
        let (topic, version) = (service.messages[message].topic, service.queue.version);
        operation += &format!(" of a {topic:?} to {version:?}");
    }
    let versions = service.running.iter().map(|&version| {
        let mode = if service.is_stored(version) {
            "stored"
        } else {
            "inline"
        };
        let order = if service.keeps_order(version) {
            ""
        } else {
            ", unordered"
        };
        format!(" {version:?} ({mode}{order})")
    });
    format!(
        "{consumer:<8}{message:>3} {operation:<52}{}",
        String::from_iter(versions)
    )
}

/// Returns the number of purged claims.
async fn accept_purge<Db: TestDatabase>(
    system: &System<Db>,
    model: &mut Model,
    has_dropped: bool,
) -> usize {
    let (snapshots, mut count) = (system.snapshots(model).await, 0);
    for (service, snapshot) in model.services.iter_mut().zip(snapshots) {
        let watermark = system.watermark(service.settings.consumer).await;
        let has_dropped = has_dropped && service.settings.has_created_at;
        count += service.accept_purge(&snapshot.states, watermark, has_dropped);
    }
    count
}

fn setting(name: &str, default: usize) -> usize {
    std::env::var(name).map_or(default, |value| {
        value
            .parse()
            .unwrap_or_else(|_| panic!("{name} must be a number, but is {value:?}"))
    })
}
