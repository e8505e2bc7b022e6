//! Follows the guide's two recipes for a consumer that gets another name, through a kill and a rollback.
//!
//! No copy reaches a second name here. It would be applied again, which is the limit that the guide states.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use inbox_guarantees::accept_ids;
use inbox_guarantees::alerts::{AlertsExt as _, until_listed};
use inbox_guarantees::{
    BuilderExt as _, OrderPlaced, Sandbox, TestDatabase, bill, eventually, on_each_database_tiered,
    order,
};
use inbox_runtime::adapter::Capabilities;
use inbox_runtime::admin::Filter;
use inbox_runtime::extract::IdempotencyKey;
use inbox_runtime::handler::FailedMessage;
use inbox_runtime::monitor::AlertKind;
use inbox_runtime::outbox::Publish as _;
use inbox_runtime::testing::FailPoint;
use inbox_runtime::{
    HandlerError, Inbox, InboxBuilder, MessageId, SourceConfig, State, Steps, Tx, inbox_handler,
};

use crate::process::{Process, Script};

const RENAMING: &str = include_str!("../../../../inbox-runtime/docs/runbooks/renaming.md");
const LOCAL: &str = include_str!("../../../../inbox-runtime/docs/runbooks/moving-jobs.md");

const HOUR: Duration = Duration::from_hours(1);

/// The types of the handlers: with a step, with its own idempotency key in stored mode, and with a hook.
const TYPES: [&str; 3] = ["Step", "Key", "Hook"];

/// The payment provider, and the state of the bug.
#[derive(Default)]
struct World {
    /// The idempotency keys under which each message has made its call.
    keys: BTreeMap<String, BTreeSet<String>>,
    is_down: bool,
    is_fixed: bool,
}

type Shared = Arc<Mutex<World>>;

fn call(world: &Shared, id: &MessageId, key: String) {
    let keys = &mut world.lock().unwrap().keys;
    keys.entry(id.as_str().to_owned()).or_default().insert(key);
}

/// Fails after the call, so that the message waits with a key in use.
fn confirm(world: &Shared) -> Result<(), HandlerError> {
    match world.lock().unwrap().is_down {
        true => Err(HandlerError::retry_after(HOUR, "no confirmation")),
        false => Ok(()),
    }
}

/// Declares the same handlers under a consumer's name.
macro_rules! handlers {
    ($consumer:ident, $name:literal) => {
        mod $consumer {
            use super::*;

            #[inbox_handler(consumer = $name, on = "Step")]
            async fn with_step(
                order: OrderPlaced,
                steps: Steps<Db>,
                id: MessageId,
                State(world): State<Shared>,
            ) -> Result<(), HandlerError> {
                let charge = async |key| {
                    call(&world, &id, key);
                    Ok::<_, HandlerError>(())
                };
                steps.run("charge", charge).await?;
                confirm(&world)?;
                bill!(Db, order, id, steps.begin().await);
                Ok(())
            }

            #[inbox_handler(consumer = $name, on = "Key", mode = "stored")]
            async fn with_key(
                order: OrderPlaced,
                tx: &mut Tx<Db>,
                id: MessageId,
                key: IdempotencyKey,
                State(world): State<Shared>,
            ) -> Result<(), HandlerError> {
                call(&world, &id, key.step("charge"));
                confirm(&world)?;
                bill!(Db, order, id, tx);
                Ok(())
            }

            #[inbox_handler(consumer = $name, on = "Hook")]
            async fn with_hook(
                order: OrderPlaced,
                tx: &mut Tx<Db>,
                id: MessageId,
                State(world): State<Shared>,
            ) -> Result<(), HandlerError> {
                if !world.lock().unwrap().is_fixed {
                    return Err(HandlerError::reject("a bug"));
                }
                bill!(Db, order, id, tx);
                Ok(())
            }

            pub(super) fn register(inbox: InboxBuilder<Db>) -> InboxBuilder<Db> {
                inbox
                    .register(with_step::handler())
                    .register(with_key::handler())
                    .register(with_hook::handler().dead_letter_hook(mark_failed::<Db>))
            }
        }
    };
}

async fn mark_failed<Db: TestDatabase>(
    failed: FailedMessage<'_>,
    tx: &mut Tx<Db>,
) -> Result<(), HandlerError> {
    let (order, id): (OrderPlaced, MessageId) = (failed.decode()?, failed.extract()?);
    bill!(Db, order, format!("{id} failed"), tx);
    Ok(())
}

struct Service<Db: TestDatabase> {
    sandbox: Sandbox<Db>,
    world: Shared,
}

impl<Db: TestDatabase> Service<Db> {
    async fn new() -> Self {
        Self {
            sandbox: Db::fresh(4).await,
            world: Shared::default(),
        }
    }

    fn builder(&self) -> InboxBuilder<Db> {
        Inbox::builder(self.sandbox.lazy_pool(12))
            .state(Arc::clone(&self.world))
            .circuit_breaker(None)
            .lease(Duration::from_secs(2))
            .fast_polls()
    }

    fn reading(&self, queue: &str) -> InboxBuilder<Db> {
        // The source cannot delay messages, so they are parked.
        let queue = self.sandbox.broker.queue(queue);
        self.builder()
            .source("orders", queue.with_capabilities(Capabilities::new()))
    }

    /// Sends a message of each type through the broker.
    async fn send(&self, round: &str) {
        for name in TYPES {
            let message = order(&format!("{round} {name}")).message_type(name);
            self.sandbox.deliver(message).await;
        }
    }

    /// Publishes a local message of each type.
    async fn publish(&self, consumer: &str, round: &str, delay: Duration) {
        let mut tx = self.sandbox.pool.begin().await.unwrap();
        for name in TYPES {
            let message = tx.publish_bytes(consumer, order("").payload).local();
            let message = message.id(format!("{round} {name}")).message_type(name);
            message.delay(delay).await.unwrap();
        }
        tx.commit().await.unwrap();
    }

    /// Waits until `rounds` have each left two waiting messages and a dead letter.
    async fn until_failed(&self, rounds: i64) {
        let waiting = "inbox_messages WHERE status = 'pending' AND last_error IS NOT NULL";
        self.sandbox.until_count(2 * rounds, waiting).await;
        let open = "inbox_dead_letters WHERE status = 'open'";
        self.sandbox.until_count(rounds, open).await;
    }

    /// Runs a consumer's waiting messages and dead letters, if a process has its handlers.
    async fn retry(&self, consumer: &str) {
        let (admin, all) = (self.sandbox.admin().await, Filter::new().consumer(consumer));
        admin.messages().retry_now(&all, drop).await.unwrap();
        let report = admin.dead_letters().replay_all(&all, drop).await.unwrap();
        assert!(report.errors.is_empty(), "{report:?}");
    }

    /// Runs an inbox until it is killed just after its first commit.
    async fn kill(&self, inbox: InboxBuilder<Db>) {
        let script = Arc::new(Mutex::new(Script::default()));
        script.lock().unwrap().crash = Some((FailPoint::AfterCommit, None));
        let _process = Process::start(inbox, Arc::clone(&script)).await;
        eventually("the crash", || async {
            script.lock().unwrap().crash.is_none()
        })
        .await;
    }

    /// Has the dead letters rejected once more, fixes the bug, and waits until the consumer has nothing left.
    async fn finish(&self, consumer: &str) {
        let of_consumer = format!("consumer_name = '{consumer}'");
        let running =
            format!("inbox_messages WHERE {of_consumer} AND status IN ('pending', 'processing')");
        for is_fixed in [false, true] {
            self.sandbox.until_count(0, "inbox_outbox").await;
            self.world.lock().unwrap().is_fixed = is_fixed;
            self.retry(consumer).await;
            self.sandbox.until_count(0, &running).await;
        }
        self.world.lock().unwrap().is_fixed = false;
    }

    /// Runs the chapter's query for the work that `billing` has left.
    async fn left(&self, chapter: &str) -> i64 {
        let mut blocks = chapter.split("```").filter_map(|it| it.strip_prefix("sql"));
        let query = blocks.find(|it| it.contains("inbox_dead_letters")).unwrap();
        self.sandbox
            .number(&query.replace("'mail'", "'billing'"))
            .await
    }

    async fn assert_each_once(&self, rounds: &[&str]) {
        let ids = |names: &[&str]| {
            let of_round = |round| names.iter().map(move |name| format!("{round} {name}"));
            Vec::from_iter(BTreeSet::from_iter(rounds.iter().flat_map(of_round)))
        };
        let mut ledger = self.sandbox.ledger().await;
        ledger.sort();
        assert_eq!(ledger, ids(&["Step", "Key", "Hook", "Hook failed"]));
        let keys = &self.world.lock().unwrap().keys;
        assert_eq!(Vec::from_iter(keys.keys().cloned()), ids(&["Step", "Key"]));
        assert!(keys.values().all(|keys| keys.len() == 1), "{keys:?}");
    }
}

on_each_database_tiered!(
    handlers!(billing, "billing");
    handlers!(payments, "payments");

    #[tokio::test(flavor = "multi_thread")]
    async fn local_work_moves_while_a_handler_keeps_the_old_name() {
        let service = Service::<Db>::new().await;
        let local = SourceConfig::local;
        let old = || billing::register(service.builder().source("billing", local()));
        let new = || payments::register(old().source("payments", local()));
        service.world.lock().unwrap().is_down = true;
        let running = old().start().await;
        service.publish("billing", "old", Duration::ZERO).await;
        service.publish("billing", "delayed", HOUR).await;
        service.until_failed(1).await;
        running.stop().await;
        assert_eq!(service.left(LOCAL).await, 6);

        let running = new().start().await;
        service.publish("payments", "new", Duration::ZERO).await;
        service.until_failed(2).await;
        running.stop().await;
        service.world.lock().unwrap().is_down = false;
        service.retry("billing").await;
        service.retry("payments").await;
        service.kill(new()).await;

        let rolled_back = old().start().await;
        service.publish("billing", "back", Duration::ZERO).await;
        service.sandbox.until_count(1, "ledger WHERE msg_id = 'back Key'").await;
        rolled_back.stop().await;

        let running = new().start().await;
        let due = format!("UPDATE inbox_outbox SET next_attempt_at = {}", Db::in_seconds(0));
        service.sandbox.run(&due).await;
        service.finish("payments").await;
        service.finish("billing").await;
        assert_eq!(service.left(LOCAL).await, 0);
        running.stop().await;
        service.assert_each_once(&["old", "delayed", "new", "back"]).await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_process_on_an_empty_queue_finishes_the_work_of_a_renamed_consumer() {
        let service = Service::<Db>::new().await;
        service.world.lock().unwrap().is_down = true;
        let running = billing::register(service.reading("orders")).start().await;
        service.send("old").await;
        service.until_failed(1).await;
        running.stop().await;

        let refused = payments::register(service.reading("orders")).build().await;
        accept_ids(&service.sandbox.admin().await, &refused.unwrap_err()).await;
        let renamed = payments::register(service.reading("orders")).start().await;
        service.send("new").await;
        service.until_failed(2).await;
        service.world.lock().unwrap().is_down = false;
        service.retry("billing").await;
        let overdue = format!(
            "UPDATE inbox_messages SET next_attempt_at = {0}, delayed_since = {0}, requested_until = NULL \
             WHERE consumer_name = 'billing'",
            Db::in_seconds(-3600)
        );
        service.sandbox.run(&overdue).await;
        let alert = until_listed(&service.sandbox, 1, AlertKind::Overdue).await.text();
        for advice in ["Renaming a consumer", "`inbox waiting dead-letter --consumer billing`"] {
            assert!(alert.contains(advice) && !alert.contains("reassign"), "{alert}");
        }
        service.kill(billing::register(service.reading("empty"))).await;
        // Two commits can be in flight at the kill. The rejected message is still leased, or dead-lettered again.
        assert!(service.left(RENAMING).await >= 1);
        renamed.stop().await;

        // After the rollback, it is the new name that needs the separate process.
        let rolled_back = billing::register(service.reading("orders")).start().await;
        let separate = payments::register(service.reading("empty")).start().await;
        service.send("back").await;
        service.finish("payments").await;
        separate.stop().await;
        rolled_back.stop().await;

        let renamed = payments::register(service.reading("orders")).start().await;
        let separate = billing::register(service.reading("empty")).start().await;
        service.send("again").await;
        service.finish("billing").await;
        assert_eq!(service.left(RENAMING).await, 0);
        separate.stop().await;
        service.finish("payments").await;
        renamed.stop().await;
        service.assert_each_once(&["old", "new", "back", "again"]).await;
    }
);
