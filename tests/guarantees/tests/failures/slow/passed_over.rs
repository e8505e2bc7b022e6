//! A wrong `on` or `from` loses nothing, although other consumers have the messages acked.

use std::time::Duration;

use inbox_guarantees::dispatch::Serve as _;
use inbox_guarantees::{
    EventLog, OrderPlaced, Running, Sandbox, TestDatabase, all_acked, bill, eventually,
    on_each_database, order,
};
use inbox_runtime::brokers::MemoryBroker;
use inbox_runtime::dead_letters::{DeadLetterQuery, DeadLetters};
use inbox_runtime::handler::Handler;
use inbox_runtime::{
    HandlerError, Inbox, InboxBuilder, MessageId, Monitor, Tables, Tx, inbox_handler,
};

on_each_database! {
    #[inbox_handler(consumer = "archive")]
    async fn archive(_: serde_json::Value, _: &mut Tx<Db>) -> Result<(), HandlerError> {
        Ok(())
    }

    #[inbox_handler(consumer = "billing", on = "OrderPlaced", from = "orders")]
    async fn charge(order: OrderPlaced, tx: &mut Tx<Db>, id: MessageId) -> Result<(), HandlerError> {
        bill!(Db, order, id, tx);
        Ok(())
    }

    #[inbox_handler(consumer = "billing", on = "Purchase", from = "orders")]
    async fn wrong_type(order: OrderPlaced, tx: &mut Tx<Db>, id: MessageId) -> Result<(), HandlerError> {
        charge(order, tx, id).await
    }

    #[inbox_handler(consumer = "billing", on = "OrderPlaced", from = "returns")]
    async fn wrong_source(order: OrderPlaced, tx: &mut Tx<Db>, id: MessageId) -> Result<(), HandlerError> {
        charge(order, tx, id).await
    }

    #[inbox_handler(consumer = "billing", on = ["Purchase", "OrderPlaced"], from = "orders")]
    async fn both_types(order: OrderPlaced, tx: &mut Tx<Db>, id: MessageId) -> Result<(), HandlerError> {
        charge(order, tx, id).await
    }

    struct Shop {
        sandbox: Sandbox<Db>,
        broker: MemoryBroker,
    }

    impl Shop {
        async fn new() -> Self {
            Self { sandbox: Db::fresh(8).await, broker: MemoryBroker::new() }
        }

        fn with(&self, billing: impl Handler<Db = Db>) -> InboxBuilder<Db> {
            Inbox::builder(self.sandbox.pool.clone())
                .source("orders", self.broker.queue("orders"))
                .source("returns", self.broker.queue("returns"))
                .shared_id_space(["orders", "returns"])
                .serve(archive::handler())
                .serve(billing)
                .poll_interval(Duration::from_millis(20))
                .report_interval(None) // Or the start would know that a handler has changed.
        }

        /// Starts a version, and waits until these orders are acked.
        async fn deploy(&self, version: InboxBuilder<Db>, orders: &[&str]) -> (Monitor, Running) {
            let inbox = version.build().await.unwrap();
            orders.iter().for_each(|id| self.broker.publish("orders", order(id)));
            let deployed = (inbox.monitor(), Running::start(inbox));
            all_acked(&self.broker).await;
            deployed
        }

        async fn count(&self, rows: &str) -> i64 {
            Db::number(&self.sandbox.pool, &format!("SELECT count(*) FROM {rows}")).await
        }

        async fn until(&self, count: i64, rows: &str) {
            eventually(rows, || async { self.count(rows).await == count }).await;
        }
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn what_a_wrong_type_or_source_has_missed_is_replayed_after_the_correction() {
        let shop = Shop::new().await;
        let (_, running) = shop.deploy(shop.with(charge::handler()), &["before"]).await;
        running.stop().await;

        for (version, id) in [(shop.with(wrong_type::handler()), "m-1"), (shop.with(wrong_source::handler()), "m-2")] {
            let (_, running) = shop.deploy(version, &[id, "before", id]).await;
            running.stop().await;
        }
        assert_eq!(shop.count("inbox_passed_over").await, 6);

        // Both instances of the correction go through the same rows.
        let corrected = || shop.deploy(shop.with(charge::handler()), &[]);
        let ((_, running), (_, second)) = tokio::join!(corrected(), corrected());
        shop.until(0, "inbox_passed_over").await;
        second.stop().await;
        assert_eq!(shop.sandbox.dead_letters().await, ["missed"; 2], "one for each message that it has not had");
        assert_eq!(shop.sandbox.ledger_total().await, 1, "a person decides");
        let letters = DeadLetters::open(shop.sandbox.pool.clone(), &Tables::default()).await.unwrap();
        letters.replay_all(&DeadLetterQuery::new(), "ada", |_| {}).await.unwrap();
        shop.until(3, "ledger").await;
        running.stop().await;
        for id in ["before", "m-1", "m-2"] {
            assert_eq!(shop.sandbox.ledger_rows(id).await, 1, "{id}");
        }
    }

    #[tokio::test]
    async fn a_rare_type_costs_rows_up_to_the_limit_and_only_until_its_first_message() {
        let ((log, _guard), shop) = (EventLog::of_thread(), Shop::new().await);
        let rare = || shop.with(wrong_type::handler()).keep_passed_over(2);
        let (monitor, running) = shop.deploy(rare(), &["m-1", "m-2", "m-3"]).await;
        eventually("the log tells", || async { log.text().contains("No more are kept") }).await;
        assert!(log.text().contains("has processed no message of type `Purchase` from `orders`"));
        assert!(!monitor.health().needs_attention());
        running.stop().await;
        assert!((2..=3).contains(&shop.count("inbox_passed_over").await));

        // A type that is added has missed nothing.
        let (_, running) = shop.deploy(shop.with(both_types::handler()).report_interval(Duration::from_millis(100)), &[]).await;
        shop.broker.publish("orders", order("rare").message_type("Purchase"));
        shop.until(0, "inbox_passed_over").await;
        shop.until(1, "inbox_reports WHERE kind = 'proven' AND report LIKE '%Purchase%'").await;
        running.stop().await;

        // The next process learns that from the database, so it does not depend on another such message.
        let (_, running) = shop.deploy(rare(), &["m-4"]).await;
        shop.until(0, "inbox_passed_over").await;
        running.stop().await;
        assert_eq!(shop.sandbox.dead_letters().await, [""; 0]);
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_delivery_waits_for_its_row() {
        let shop = Shop::new().await;
        let inbox = shop.with(wrong_type::handler()).build().await.unwrap();
        Db::run(&shop.sandbox.pool, "ALTER TABLE inbox_passed_over RENAME TO away").await;
        shop.broker.publish("orders", order("m-1"));
        let (monitor, running) = (inbox.monitor(), Running::start(inbox));
        eventually("the fault shows", || async { monitor.health().fault.is_some() && monitor.total().processed == 1 }).await;
        assert!(shop.broker.settled().is_empty());
        Db::run(&shop.sandbox.pool, "ALTER TABLE away RENAME TO inbox_passed_over").await;
        all_acked(&shop.broker).await;
        assert_eq!(shop.count("inbox_passed_over").await, 1);
        running.stop().await;
    }
}
