//! A dead-lettered message runs only when it is replayed, whichever copies arrive before or after a discard.

use std::time::Duration;

use inbox_guarantees::script::{Script, Step};
use inbox_guarantees::{
    OrderPlaced, Running, Sandbox, TestDatabase, all_acked, bill, eventually, on_each_database,
    order,
};
use inbox_runtime::adapter::Capabilities;
use inbox_runtime::admin::{Filter, RecordKind};
use inbox_runtime::brokers::MemoryBroker;
use inbox_runtime::handler::HandlerFn;
use inbox_runtime::{
    Admin, AdminError, Envelope, FailedMessage, HandlerError, Inbox, InboxBuilder, MessageId,
    Place, Retention, SourceConfig, State, Tables, Tx, inbox_handler,
};
use sqlx::Database as _;

fn corrected(id: &str) -> Envelope {
    Envelope::new(r#"{"account":"acc-1","amount":7}"#)
        .id(id)
        .message_type("OrderPlaced")
}

struct Scene<Db: TestDatabase> {
    sandbox: Sandbox<Db>,
    broker: MemoryBroker,
    admin: Admin<Db>,
    capabilities: Capabilities,
}

impl<Db: TestDatabase> Scene<Db> {
    async fn new() -> Self {
        let sandbox = Db::fresh(10).await;
        Self {
            admin: Admin::open(sandbox.pool.clone(), &Tables::default())
                .await
                .unwrap(),
            sandbox,
            broker: MemoryBroker::new(),
            capabilities: Capabilities::new(),
        }
    }

    /// Returns an inbox in which each of the messages `failing` fails once, so that a copy of it would succeed.
    fn inbox(&self, handler: HandlerFn<Db>, failing: &[&str]) -> InboxBuilder<Db> {
        let queue = self
            .broker
            .queue("orders")
            .with_capabilities(self.capabilities.clone());
        self.without_source(handler, failing)
            .source("orders", queue)
    }

    fn without_source(&self, handler: HandlerFn<Db>, failing: &[&str]) -> InboxBuilder<Db> {
        let fail = |script: Script, id: &&str| script.once(id, [Step::Fail("no")]);
        Inbox::builder(self.sandbox.pool.clone())
            .register(handler)
            .state(failing.iter().fold(Script::default(), fail))
            .concurrency(1)
            .retention(Retention::default().purge(None))
            .poll_interval(Duration::from_millis(20))
    }

    /// Publishes messages one by one, none of them marked as redelivered.
    async fn deliver(&self, messages: impl IntoIterator<Item = Envelope>) {
        for message in messages {
            self.broker.publish("orders", message);
            self.until_idle().await;
        }
    }

    async fn until_idle(&self) {
        all_acked(&self.broker).await;
        let unfinished = "SELECT count(*) FROM inbox_messages WHERE status IN ('waiting', 'pending', 'processing')";
        eventually("nothing waits", || async {
            Db::number(&self.sandbox.pool, unfinished).await == 0
        })
        .await;
    }

    /// Returns the id of the latest open dead letter.
    async fn letter(&self) -> i64 {
        let page = self.admin.dead_letters().list(&Filter::new()).await;
        page.unwrap().entries[0].id
    }

    async fn discard(&self) -> i64 {
        let id = self.letter().await;
        self.admin.dead_letters().discard(id, "ada").await.unwrap();
        id
    }

    async fn ledger(&self) -> Vec<String> {
        Db::texts(&self.sandbox.pool, "SELECT msg_id FROM ledger ORDER BY id").await
    }

    async fn age(&self, table: &str, time: &str, days: i64) {
        let update = format!(
            "UPDATE {table} SET {time} = {}",
            Db::in_seconds(-days * 24 * 3600)
        );
        Db::run(&self.sandbox.pool, &update).await;
    }
}

async fn start<Db: TestDatabase>(builder: InboxBuilder<Db>) -> Running {
    Running::start(builder.build().await.unwrap())
}

on_each_database!(
    #[inbox_handler(consumer = "billing", on = "OrderPlaced", max_attempts = 1)]
    async fn charge(
        order: OrderPlaced,
        tx: &mut Tx<Db>,
        id: MessageId,
        State(script): State<Script>,
    ) -> Result<(), HandlerError> {
        bill!(Db, order, id, tx);
        script.play(&id, tx).await
    }

    #[inbox_handler(
        consumer = "billing",
        on = "OrderPlaced",
        max_attempts = 1,
        isolation = "serializable"
    )]
    async fn serializable(
        order: OrderPlaced,
        tx: &mut Tx<Db>,
        id: MessageId,
        script: State<Script>,
    ) -> Result<(), HandlerError> {
        charge(order, tx, id, script).await
    }

    #[inbox_handler(
        consumer = "billing",
        on = "OrderPlaced",
        max_attempts = 1,
        mode = "stored",
        order_by = "payload:/account"
    )]
    async fn stored(
        order: OrderPlaced,
        tx: &mut Tx<Db>,
        id: MessageId,
        script: State<Script>,
    ) -> Result<(), HandlerError> {
        charge(order, tx, id, script).await
    }

    async fn refund(failed: FailedMessage<'_>, tx: &mut Tx<Db>) -> Result<(), HandlerError> {
        bill!(
            Db,
            failed.decode::<OrderPlaced>()?,
            MessageId::new("refund")?,
            tx
        );
        Ok(())
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_rewind_runs_no_dead_letter() {
        let serializable = (Db::NAME != "SQLite").then(|| (serializable::handler(), 1));
        for (handler, sharing) in [(charge::handler(), 1), (charge::handler(), 16)]
            .into_iter()
            .chain(serializable)
        {
            let (scene, dead) = (
                Scene::<Db>::new().await,
                ["failed", "canceled", "discarded"],
            );
            let running = start(scene.inbox(charge::handler(), &dead)).await;
            scene.deliver(dead.map(order)).await;
            running.stop().await;
            scene.discard().await;
            scene
                .admin
                .dead_letters()
                .replay(scene.letter().await, "ada")
                .await
                .unwrap();
            let waiting = Db::number(&scene.sandbox.pool, "SELECT id FROM inbox_messages").await;
            scene
                .admin
                .messages()
                .dead_letter(waiting, "ada")
                .await
                .unwrap();

            let new = Vec::from_iter((0..24).map(|n| format!("m-{n}")));
            for (before, dead) in new.chunks(8).zip(dead) {
                for id in before.iter().map(String::as_str).chain([dead]) {
                    scene.broker.publish("orders", order(id));
                }
            }
            let running = start(scene.inbox(handler.messages_per_transaction(sharing), &[])).await;
            scene.until_idle().await;
            running.stop().await;
            scene.sandbox.assert_stored_exactly(new).await;
            assert_eq!(
                scene.sandbox.dead_letters().await,
                ["attempts_exhausted", "canceled"]
            );
        }
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_discarded_message_stays_refunded_until_it_is_forgotten() {
        for handler in [charge::handler(), stored::handler()] {
            let scene = Scene::<Db>::new().await;
            let inbox = scene
                .inbox(handler.dead_letter_hook(refund), &["m-1"])
                .circuit_breaker(None)
                .build()
                .await
                .unwrap();
            let (monitor, running) = (inbox.monitor(), Running::start(inbox));
            scene.deliver([order("m-1")]).await;
            let id = scene.discard().await;
            scene.broker.publish_redelivered("orders", order("m-1"));
            scene.deliver([order("m-1")]).await;
            assert_eq!(scene.ledger().await, ["refund"]);
            assert_eq!(
                (monitor.total().duplicates, monitor.total().dead_letters),
                (2, 1)
            );
            let found = scene
                .admin
                .find(&Filter::new().message_ids(["m-1"]))
                .await
                .unwrap();
            assert_eq!(
                Vec::from_iter(found.iter().map(|it| (it.kind, it.id))),
                [(RecordKind::Discarded, Some(id))]
            );
            assert_eq!(
                Db::bytes(
                    &scene.sandbox.pool,
                    "SELECT payload FROM inbox_dead_letters"
                )
                .await,
                [b""]
            );

            scene.admin.dead_letters().forget(id, "ada").await.unwrap();
            scene.deliver([order("m-1")]).await;
            running.stop().await;
            assert_eq!(scene.ledger().await, ["refund", "m-1"]);
        }
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn other_content_is_kept_for_a_replay_unless_the_message_was_erased_or_retries_vary() {
        for (handler, retries_vary) in [
            (charge::handler(), false),
            (stored::handler(), false),
            (charge::handler(), true),
        ] {
            let mut scene = Scene::<Db>::new().await;
            scene.capabilities = Capabilities::new().retries_vary(retries_vary);
            let running = start(scene.inbox(handler, &["m-1", "erased"])).await;
            for id in ["m-1", "erased"] {
                scene.deliver([order(id)]).await;
                scene.discard().await;
            }
            scene
                .admin
                .erase(
                    &Filter::new().all_consumers().message_ids(["erased"]),
                    "ada",
                )
                .await
                .unwrap();
            scene.deliver(["m-1", "erased"].map(corrected)).await;
            assert_eq!(scene.ledger().await, [""; 0]);

            scene
                .admin
                .dead_letters()
                .replay_all(&Filter::new().all_consumers(), "ada", drop)
                .await
                .unwrap();
            // The discarded payload must not overtake the replay.
            scene.deliver([order("m-1")]).await;
            running.stop().await;
            assert_eq!(
                scene.sandbox.balance("acc-1").await,
                if retries_vary { 0 } else { 7 }
            );
        }
    }

    /// Such a row is left if a copy overtakes it and fails, for example in an instance that is still in inline mode.
    #[tokio::test(flavor = "multi_thread")]
    async fn a_stored_copy_of_a_discarded_message_is_deleted_and_does_not_block_its_key() {
        let scene = Scene::<Db>::new().await;
        let running = start(scene.inbox(stored::handler(), &["m-1"])).await;
        scene.deliver([order("m-1")]).await;
        scene.broker.publish("orders", order("m-2"));
        all_acked(&scene.broker).await;
        running.stop().await;
        Db::run(
            &scene.sandbox.pool,
            "UPDATE inbox_messages SET status = 'pending' WHERE status = 'stopped'",
        )
        .await;
        scene.discard().await;
        let running = start(scene.inbox(stored::handler(), &[])).await;
        scene.until_idle().await;
        running.stop().await;
        assert_eq!(scene.ledger().await, ["m-2"]);
        assert_eq!(
            Db::texts(&scene.sandbox.pool, "SELECT message_id FROM inbox_messages").await,
            ["m-2"]
        );
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_rejected_copy_needs_force_once_the_claim_of_its_original_may_have_expired() {
        let scene = Scene::<Db>::new().await;
        let deploy = |is_broken| {
            let source = SourceConfig::new(scene.broker.queue("orders")).id(Place::IdProperty);
            let source = source.transform(move |envelope: Envelope| async move {
                if is_broken {
                    Err(HandlerError::reject("no key"))
                } else {
                    Ok(envelope.id("inner"))
                }
            });
            start(
                scene
                    .without_source(charge::handler(), &[])
                    .source("orders", source),
            )
        };
        for is_broken in [false, true] {
            let running = deploy(is_broken).await;
            scene.deliver([order("outer")]).await;
            running.stop().await;
        }
        scene
            .age("inbox_processed_messages", "received_at", 16)
            .await;
        scene.age("inbox_dead_letters", "first_failed_at", 3).await;
        scene
            .admin
            .purge(&Filter::new().all_consumers(), "ada", drop)
            .await
            .unwrap();

        let (running, letters) = (deploy(false).await, scene.admin.dead_letters());
        let report = letters
            .replay_all(&Filter::new().all_consumers(), "ada", drop)
            .await
            .unwrap();
        scene.until_idle().await;
        assert_eq!(scene.ledger().await, ["inner"]);
        assert!(
            matches!(report.errors[..], [(_, AdminError::NeedsForce { .. })]),
            "{report:?}"
        );

        letters
            .force_replay_all(&Filter::new().all_consumers(), "ada", drop)
            .await
            .unwrap();
        scene.until_idle().await;
        running.stop().await;
        assert_eq!(scene.ledger().await, ["inner"; 2]);
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn the_record_of_a_discard_expires_with_the_retention() {
        let scene = Scene::<Db>::new().await;
        let running = start(scene.inbox(charge::handler(), &["m-1"])).await;
        let messages = [order("m-1"), order("m-2").message_type("Unknown")];
        scene.deliver(messages.clone()).await;
        for _ in &messages {
            scene.discard().await;
        }
        for (days, expected) in [(14, (0, 0)), (16, (1, 1))] {
            scene.age("inbox_dead_letters", "discarded_at", days).await;
            scene
                .admin
                .purge(&Filter::new().all_consumers(), "ada", drop)
                .await
                .unwrap();
            scene.deliver(messages.clone()).await;
            assert_eq!(
                (
                    scene.ledger().await.len(),
                    scene.sandbox.dead_letters().await.len()
                ),
                expected
            );
        }
        running.stop().await;
    }
);
