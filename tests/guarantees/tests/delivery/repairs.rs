//! Replays of messages whose id is taken. Without force they repeat nothing, and with force they repeat no call.
//!
//! The console's tests follow the guide's whole repair.

use std::collections::BTreeSet;
use std::sync::{Arc, Mutex};

use inbox_guarantees::{
    BuilderExt as _, OrderPlaced, Running, Sandbox, TestDatabase, accept_ids, bill, eventually,
    on_each_database_tiered,
};
use inbox_runtime::admin::{BulkReport, DeadLetterEntry, DeadLetterReason, Filter, ReplayCase};
use inbox_runtime::outbox::Publish as _;
use inbox_runtime::{
    Envelope, HandlerError, InboxBuilder, SourceConfig, State, Steps, inbox_handler,
};

const WRONG: &str = "payload:/account";
const RIGHT: &str = "payload:/event";

#[derive(serde::Deserialize)]
struct Event {
    event: String,
    account: String,
    has_call: bool,
}

/// The payment provider, and the handler's mood.
#[derive(Default)]
struct World {
    /// The event and the idempotency key of each call.
    calls: Vec<(String, String)>,
    /// Keeps the handler between its step and its claim.
    is_held: bool,
    /// How many handlers have come that far.
    arrivals: usize,
    rejects: bool,
}

type Shared = Arc<Mutex<World>>;

fn event(name: &str, account: &str, has_call: bool, sent_at: u8) -> Envelope {
    let body = serde_json::json!({ "event": name, "account": account, "has_call": has_call, "sent_at": sent_at });
    Envelope::new(body.to_string())
}

fn billing() -> Filter {
    Filter::new().consumer("billing")
}

fn errors(report: &BulkReport) -> Vec<String> {
    Vec::from_iter(report.errors.iter().map(|(_, error)| error.to_string()))
}

on_each_database_tiered!(
    #[inbox_handler(consumer = "billing")]
    async fn inline(event: Event, steps: Steps<Db>, State(world): State<Shared>) -> Result<(), HandlerError> {
        if event.has_call {
            let call = async |key| {
                world.lock().unwrap().calls.push((event.event.clone(), key));
                Ok::<_, HandlerError>(())
            };
            steps.run("charge", call).await?;
        }
        if event.has_call || world.lock().unwrap().rejects {
            world.lock().unwrap().arrivals += 1;
            eventually("the handler's release", || async { !world.lock().unwrap().is_held }).await;
        }
        if world.lock().unwrap().rejects {
            return Err(HandlerError::reject("not yet"));
        }
        let order = OrderPlaced { account: event.account, amount: 1 };
        bill!(Db, order, event.event, steps.begin().await);
        Ok(())
    }

    #[inbox_handler(consumer = "billing", mode = "stored")]
    async fn stored(event: Event, steps: Steps<Db>, world: State<Shared>) -> Result<(), HandlerError> {
        inline(event, steps, world).await
    }

    struct Shop {
        sandbox: Sandbox<Db>,
        world: Shared,
        is_stored: bool,
    }

    impl Shop {
        async fn new(is_stored: bool) -> Self {
            let (sandbox, world) = (Db::fresh(10).await, Shared::default());
            Self { sandbox, world, is_stored }
        }

        fn inbox(&self, name: &str, source: SourceConfig) -> InboxBuilder<Db> {
            let builder = self.sandbox.builder().source(name, source);
            let builder = builder.state(Arc::clone(&self.world)).fast_polls();
            match self.is_stored {
                true => builder.register(stored::handler()),
                false => builder.register(inline::handler()),
            }
        }

        fn source(&self, queue: &str, place: &str) -> SourceConfig {
            SourceConfig::new(self.sandbox.broker.queue(queue)).id(place)
        }

        /// Starts a replica. Each has a queue, so that the test decides who gets a message.
        async fn start(&self, queue: &str, place: &str) -> Running {
            self.inbox("orders", self.source(queue, place)).start().await
        }

        async fn correct_the_id(&self) -> Running {
            let refused = self.inbox("orders", self.source("orders", RIGHT)).build().await;
            accept_ids(&self.sandbox.admin().await, &refused.unwrap_err()).await;
            self.start("orders", RIGHT).await
        }

        async fn send(&self, messages: impl IntoIterator<Item = Envelope>) {
            for message in messages {
                self.sandbox.publish(message);
                self.until_idle().await;
            }
        }

        async fn until_idle(&self) {
            self.sandbox.until_acked().await;
            let unfinished = "inbox_messages WHERE status NOT IN ('done', 'dead')";
            self.sandbox.until_count(0, unfinished).await;
        }

        async fn until_held(&self, handlers: usize) {
            let have_arrived = || async { self.world.lock().unwrap().arrivals == handlers };
            eventually("the held handlers", have_arrived).await;
        }

        async fn letters(&self) -> Vec<DeadLetterEntry> {
            let letters = self.sandbox.admin().await.dead_letters();
            letters.list(&billing().oldest_first()).await.unwrap().entries
        }

        /// Returns the cases that `show` lists for the oldest dead letter.
        async fn cases(&self) -> Vec<ReplayCase> {
            let letters = self.sandbox.admin().await.dead_letters();
            letters.check_replay(&self.letters().await[0]).await.unwrap().cases
        }

        /// Runs `replay --all --force --reason`.
        async fn repair(&self, reason: DeadLetterReason) -> BulkReport {
            let (letters, filter) = (self.sandbox.admin().await.dead_letters(), billing().reason(reason));
            let report = letters.force_replay_all(&filter, drop).await.unwrap();
            self.until_idle().await;
            report
        }

        /// Asserts that exactly these events had one effect, and these one call under a key of its own.
        async fn assert_once(&self, applied: &[&str], called: &[&str]) {
            let mut ledger = self.sandbox.ledger().await;
            ledger.sort();
            assert_eq!(ledger, applied);
            let (mut events, keys): (Vec<_>, BTreeSet<_>) = self.world.lock().unwrap().calls.iter().cloned().unzip();
            events.sort();
            assert_eq!(events, called);
            assert_eq!(keys.len(), called.len());
        }
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn with_equal_retries_the_repair_gives_each_effect_and_each_key_once() {
        for is_stored in [false, true] {
            let shop = Shop::new(is_stored).await;
            let running = shop.start("orders", WRONG).await;
            // Three accounts with three orders each, so that several dead letters share each wrong id.
            let names = Vec::from_iter((10..19).map(|number| format!("e-{number}")));
            let order = |(number, name): (usize, &String)| event(name, &format!("acc-{}", number % 3), true, 1);
            let orders = || names.iter().enumerate().map(order);
            // The first order of one account is rejected after its call, so the others of that account are blocked.
            shop.world.lock().unwrap().rejects = true;
            shop.send(orders().take(1)).await;
            shop.world.lock().unwrap().rejects = false;
            shop.send(orders().chain(orders())).await;
            running.stop().await;

            let running = shop.correct_the_id().await;
            let report = shop.repair(DeadLetterReason::Collision).await;
            assert_eq!(report.to_string(), "4 changed, 0 skipped, 0 failed");
            assert_eq!(shop.repair(DeadLetterReason::Blocked).await.changed, 2);
            let letters = shop.sandbox.admin().await.dead_letters();
            assert_eq!(letters.replay_all(&billing(), drop).await.unwrap().changed, 1);
            // Each order that gave up its id has a claim under the new one.
            shop.send(orders().skip(3)).await;
            running.stop().await;
            let names = Vec::from_iter(names.iter().map(String::as_str));
            shop.assert_once(&names, &names).await;
            assert_eq!(shop.letters().await, []);
        }
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn with_varying_retries_nothing_runs_without_force_for_their_cause() {
        for is_stored in [false, true] {
            let shop = Shop::new(is_stored).await;
            let running = shop.start("orders", WRONG).await;
            shop.send([1, 2].map(|sent_at| event("e-1", "acc-1", true, sent_at))).await;
            running.stop().await;

            let running = shop.correct_the_id().await;
            let (letters, id) = (shop.sandbox.admin().await.dead_letters(), shop.letters().await[0].id);
            // At first the dead letter is recent, and then older than the retention.
            for age in [0, 100 * 86_400] {
                let backdate = format!("UPDATE inbox_dead_letters SET first_failed_at = {}", Db::in_seconds(-age));
                shop.sandbox.run(&backdate).await;
                let mut refusals = errors(&letters.replay_all(&billing(), drop).await.unwrap());
                refusals.extend(errors(&letters.force_replay_all(&billing(), drop).await.unwrap()));
                refusals.extend(letters.replay(id).await.err().map(|it| it.to_string()));
                shop.until_idle().await;
                shop.assert_once(&["e-1"], &["e-1"]).await;
                assert_eq!(refusals.len(), 3);
                for refusal in refusals {
                    assert!(refusal.ends_with(&format!("`inbox dead-letters show {id}`")), "{refusal}");
                }
            }
            running.stop().await;
        }
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_collision_that_has_made_its_call_keeps_its_id() {
        let shop = Shop::new(false).await;
        let replicas = [shop.start("orders", WRONG).await, shop.start("other", WRONG).await];
        // A step holds no claim, so the second message takes the id.
        shop.world.lock().unwrap().is_held = true;
        shop.sandbox.publish(event("placed", "acc-1", true, 1));
        shop.until_held(1).await;
        shop.sandbox.broker.publish("other", event("confirmed", "acc-1", false, 1));
        shop.sandbox.until_count(1, "ledger").await;
        shop.world.lock().unwrap().is_held = false;
        shop.until_idle().await;
        for replica in replicas {
            replica.stop().await;
        }

        let running = shop.correct_the_id().await;
        let id = shop.letters().await[0].id;
        let refusals = errors(&shop.repair(DeadLetterReason::Collision).await);
        shop.assert_once(&["confirmed"], &["placed"]).await;
        assert!(refusals[0].contains("a new id would repeat"), "{refusals:?}");
        let case = shop.cases().await.remove(3);
        assert!(case.remedy.contains("has made a call under this id"), "{case:?}");
        assert_eq!(case.commands, [format!("inbox dead-letters replay {id} --force")]);
        shop.sandbox.admin().await.dead_letters().force_replay(id).await.unwrap();
        shop.until_idle().await;
        running.stop().await;
        shop.assert_once(&["confirmed", "placed"], &["placed"]).await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn two_dead_letters_that_block_each_other_both_run_once() {
        let shop = Shop::new(false).await;
        let replicas = [shop.start("orders", WRONG).await, shop.start("other", WRONG).await];
        *shop.world.lock().unwrap() = World { is_held: true, rejects: true, ..World::default() };
        for queue in ["orders", "other"] {
            shop.sandbox.broker.publish(queue, event(queue, "acc-1", false, 1));
        }
        shop.until_held(2).await;
        shop.world.lock().unwrap().is_held = false;
        shop.until_idle().await;
        for replica in replicas {
            replica.stop().await;
        }
        // If the second failure had to be tried again, it has met the first one's dead letter.
        shop.sandbox.run("UPDATE inbox_dead_letters SET reason = 'rejected'").await;

        shop.world.lock().unwrap().rejects = false;
        let running = shop.correct_the_id().await;
        let report = shop.repair(DeadLetterReason::Rejected).await;
        running.stop().await;
        assert_eq!(errors(&report), [""; 0]);
        shop.assert_once(&["orders", "other"], &[]).await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn force_is_not_advised_if_it_would_take_the_result_of_the_first_message() {
        let shop = Shop::new(false).await;
        let running = shop.inbox("billing", SourceConfig::local()).start().await;
        for message_type in ["Booked", "Reminded"] {
            let mut tx = shop.sandbox.pool.begin().await.unwrap();
            let mail = tx.publish_bytes("billing", event("mail", "acc-1", true, 1).payload);
            mail.local().id("booking-1").message_type(message_type).await.unwrap();
            tx.commit().await.unwrap();
            shop.sandbox.until_count(0, "inbox_outbox").await;
            shop.until_idle().await;
        }
        running.stop().await;
        let cases = format!("{:?}", shop.cases().await);
        assert!(cases.contains("the publisher's `.id(..)`"), "{cases}");
        assert!(!cases.contains("--force") && !cases.contains("retries_vary"), "{cases}");
    }
);
