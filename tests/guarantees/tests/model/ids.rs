//! Generates a producer whose retries vary, changes of the id, and an operator who replays without force.
//!
//! No replay may repeat an effect or a call. A retry is sent only under its original's id rule, because a copy under
//! another id is a new message.

use std::collections::{HashMap, HashSet};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use fastrand::Rng;
use inbox_guarantees::{
    BuilderExt as _, OrderPlaced, Running, Sandbox, TestDatabase, accept_ids, bill,
    on_each_database,
};
use inbox_runtime::adapter::Capabilities;
use inbox_runtime::admin::{Admin, DeadLetterReason, Filter, Operator};
use inbox_runtime::{Envelope, HandlerError, SourceConfig, State, Steps, inbox_handler};

use crate::setting;

/// Two events share each account, so the first place is wrong.
const PLACES: [&str; 3] = ["payload:/account", "payload:/name", "header:event"];

const STEPS: usize = 100;

#[derive(Debug, serde::Serialize, serde::Deserialize)]
struct Event {
    number: usize,
    name: String,
    account: usize,
    sent_at: u8,
}

#[derive(Default)]
struct World {
    /// The idempotency keys with which each event has made its call.
    keys: HashMap<usize, HashSet<String>>,
    failure: Option<Failure>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Failure {
    BeforeTheCall,
    InTheCall,
    AfterTheCall,
    /// The message is parked after its call, so a later one with its id overtakes it.
    Parked,
}

impl World {
    fn fail(&self, point: Failure) -> Result<(), HandlerError> {
        match point {
            _ if self.failure != Some(point) => Ok(()),
            Failure::Parked => Err(HandlerError::retry_after(Duration::from_hours(1), "later")),
            _ => Err(HandlerError::reject("rejected")),
        }
    }
}

type Shared = Arc<Mutex<World>>;

mod slow {
    use super::*;

    on_each_database!(
        #[inbox_handler(consumer = "billing")]
        async fn inline(
            event: Event,
            steps: Steps<Db>,
            State(world): State<Shared>,
        ) -> Result<(), HandlerError> {
            world.lock().unwrap().fail(Failure::BeforeTheCall)?;
            if !event.number.is_multiple_of(3) {
                let call = async |key| {
                    let mut world = world.lock().unwrap();
                    world.keys.entry(event.number).or_default().insert(key);
                    world.fail(Failure::InTheCall)
                };
                steps.run("charge", call).await?;
            }
            world.lock().unwrap().fail(Failure::AfterTheCall)?;
            world.lock().unwrap().fail(Failure::Parked)?;
            let order = OrderPlaced {
                account: "acc-1".to_owned(),
                amount: 1,
            };
            bill!(Db, order, event.number.to_string(), steps.begin().await);
            Ok(())
        }

        #[inbox_handler(consumer = "billing", mode = "stored")]
        async fn stored(
            event: Event,
            steps: Steps<Db>,
            world: State<Shared>,
        ) -> Result<(), HandlerError> {
            inline(event, steps, world).await
        }

        async fn deploy(
            sandbox: &Sandbox<Db>,
            world: &Shared,
            place: &str,
            is_stored: bool,
        ) -> Running {
            let builder = || {
                // The source cannot delay messages, so they are parked.
                let queue = sandbox
                    .broker
                    .queue("orders")
                    .with_capabilities(Capabilities::new());
                let builder = sandbox
                    .builder()
                    .source("orders", SourceConfig::new(queue).id(place));
                let builder = builder.state(Arc::clone(world)).fast_polls();
                match is_stored {
                    true => builder.register(stored::handler()),
                    false => builder.register(inline::handler()),
                }
            };
            if let Err(refused) = builder().build().await {
                accept_ids(&sandbox.admin().await, &refused).await;
            }
            builder().start().await
        }

        async fn operate(admin: &Admin<Db, Operator>, rng: &mut Rng, may_repair: bool) {
            let all = Filter::new().consumer("billing");
            let (letters, messages) = (admin.dead_letters(), admin.messages());
            let one = rng.choice(letters.list(&all).await.unwrap().entries);
            let command = rng.u8(..8);
            eprintln!(
                "command {command}, dead letter {:?}",
                one.as_ref().map(|it| it.id)
            );
            let result = match (command, one) {
                (0, Some(one)) => letters.replay(one.id).await.map(drop),
                (1, Some(one)) => letters.discard(one.id).await,
                (2, _) => messages
                    .dead_letter_all(&Filter::new().consumer("billing"), drop)
                    .await
                    .map(drop),
                (3, _) => messages.retry_now(&all, drop).await.map(drop),
                (4, _) => letters.force_replay_all(&all, drop).await.map(drop),
                (5 | 6, Some(one)) if may_repair => letters
                    .force_replay_all(&all.reason(one.reason), drop)
                    .await
                    .map(drop),
                _ => letters.replay_all(&all, drop).await.map(drop),
            };
            if let Err(error) = result {
                assert!(error.concerns_one_entry(), "{error}");
            }
        }

        /// If retries are equal, the operator also gives up ids on purpose, which must be safe too.
        async fn explore(mut rng: Rng, retries_vary: bool) {
            let (sandbox, world) = (&Db::fresh(8).await, Shared::default());
            let admin = sandbox.admin().await;
            let (mut place, mut since, mut sent) = (0, 0, 0);
            let mut running = deploy(sandbox, &world, PLACES[place], rng.bool()).await;
            for step in 1..=STEPS {
                use Failure::*;
                let failure = rng
                    .choice([BeforeTheCall, InTheCall, AfterTheCall, Parked])
                    .filter(|_| rng.u8(..3) == 0);
                world.lock().unwrap().failure = failure;
                if step.is_multiple_of(STEPS / PLACES.len() + 1) {
                    running.stop().await;
                    (place, since) = (place + 1, sent);
                    running = deploy(sandbox, &world, PLACES[place], rng.bool()).await;
                } else if rng.u8(..3) == 0 {
                    operate(&admin, &mut rng, !retries_vary).await;
                } else {
                    let number = if rng.bool() {
                        sent
                    } else {
                        rng.usize(since..=sent)
                    };
                    sent = sent.max(number + 1);
                    let sent_at = if retries_vary { rng.u8(..3) } else { 0 };
                    let event = Event {
                        number,
                        name: format!("n-{number}"),
                        account: number / 2,
                        sent_at,
                    };
                    eprintln!("{event:?} with {failure:?}");
                    sandbox.publish(
                        Envelope::json(&event)
                            .unwrap()
                            .header("event", format!("e-{number}")),
                    );
                }
                sandbox.until_acked().await;
                let due = format!(
                    "inbox_messages WHERE status = 'processing' OR status = 'pending' AND next_attempt_at < {}",
                    Db::in_seconds(60)
                );
                sandbox.until_count(0, &due).await;

                let twice = "SELECT msg_id FROM ledger GROUP BY msg_id HAVING count(*) > 1";
                assert_eq!(
                    sandbox.texts(twice).await,
                    [""; 0],
                    "applied twice in step {step}"
                );
                let keys = &world.lock().unwrap().keys;
                let repeated = keys.iter().find(|(_, keys)| keys.len() > 1);
                assert_eq!(repeated, None, "a call under a second key in step {step}");
            }
            running.stop().await;
            let reasons = sandbox.texts("SELECT reason FROM inbox_dead_letters").await;
            assert!(
                reasons.contains(&DeadLetterReason::Collision.to_string()),
                "{reasons:?}"
            );
        }

        #[tokio::test(flavor = "multi_thread")]
        async fn no_replay_without_force_repeats_an_effect_or_a_call() {
            let first = setting("INBOX_MODEL_SEED", 0);
            for seed in first..first + setting("INBOX_MODEL_STEPS", 500).div_ceil(250) {
                eprintln!("seed {seed}");
                explore(Rng::with_seed(seed as u64), seed.is_multiple_of(2)).await;
            }
        }
    );
}
