//! The first start reports everything that is wrong with a foreign format, and the second one processes it.

use std::time::Duration;

use inbox_guarantees::{
    BuilderExt as _, OrderPlaced, Running, Sandbox, TestDatabase, accept_ids, bill, eventually,
    from_orders, on_each_database, order,
};
use inbox_runtime::adapter::Capabilities;
use inbox_runtime::admin::Filter;
use inbox_runtime::handler::HandlerFn;
use inbox_runtime::{
    Envelope, HandlerError, Inbox, InboxBuilder, MessageId, Outcome, Place, SourceConfig, Tx,
    inbox_handler,
};
use sqlx::Sqlite;

fn foreign(id: &str) -> Envelope {
    Envelope::new(order("").payload)
        .header("x-event", "OrderPlaced")
        .header("x-id", id.to_owned())
}

async fn until_replaced(running: &Running) {
    eventually("the alert about replaced rules", || async {
        let alerts = running.monitor().health().alerts;
        alerts.iter().any(|it| it.detail.contains("replaced them"))
    })
    .await;
}

#[inbox_handler(
    consumer = "billing",
    on = "OrderPlaced",
    mode = "stored",
    created_at = "payload:/at",
    order_by = "header:x-account",
    not_before = "header:x-id"
)]
async fn demanding(_order: OrderPlaced, _tx: &mut Tx<Sqlite>) -> Result<(), HandlerError> {
    Ok(())
}

#[tokio::test]
async fn an_unroutable_message_reports_all_its_problems_and_only_the_names_that_it_has() {
    let sandbox = Sqlite::fresh(6).await;
    let inbox = sandbox
        .inbox()
        .tenant(Place::header("x-tenant"))
        .register(demanding::handler());
    let inbox = inbox.build().await.unwrap();
    let message = foreign("hush").broker_id("1");
    let outcome = inbox.process(from_orders(message.clone())).await.unwrap();
    let _running = Running::start(inbox);
    sandbox.deliver(message.header("x-optional", "hush")).await;

    let texts = sandbox.dead_letter_texts().await;
    assert_eq!(outcome, Outcome::Unroutable(texts[0].clone()));
    for says in [
        "has no type",
        ".message_type(place)",
        "the tenant cannot be read",
        "the message id is missing",
        "`Place::BrokerId`",
        "the creation time from `payload:/at` is missing",
        "no ordering key",
        "`header:x-id` is not a time",
        "`x-event`, `x-id`, `x-optional`",
        "`/account`, `/amount`",
    ] {
        assert!(texts[1].contains(says), "{says}: {}", texts[1]);
    }
    assert!(
        !texts[1].contains("hush") && !texts[1].contains("acc-1"),
        "{}",
        texts[1]
    );
    let admin = sandbox.admin().await;
    let causes = admin
        .dead_letters()
        .causes(&Filter::new().all_consumers())
        .await;
    assert_eq!(causes.unwrap().len(), 1, "names are not part of a cause");
}

#[inbox_handler(consumer = "billing", created_at = "header:x-a")]
async fn timed_by_a(_order: OrderPlaced, _tx: &mut Tx<Sqlite>) -> Result<(), HandlerError> {
    Ok(())
}

#[inbox_handler(consumer = "billing", created_at = "header:x-b")]
async fn timed_by_b(_order: OrderPlaced, _tx: &mut Tx<Sqlite>) -> Result<(), HandlerError> {
    Ok(())
}

/// The first process has not reported yet, and an inbox that only serves `process` never does.
#[tokio::test]
async fn the_unused_rules_of_another_source_are_not_replaced() {
    let sandbox = Sqlite::fresh(6).await;
    let build = |source, id| {
        let config = SourceConfig::without_broker().id(Place::header(id));
        let builder = Inbox::builder(sandbox.pool.clone()).source(source, config);
        builder.register(timed_by_a::handler()).build()
    };
    let _api = build("api", "x-id").await.unwrap();
    let refused = build("queue", "x-other").await.unwrap_err().to_string();
    assert!(refused.contains("accept-ids"), "{refused}");
}

/// A forced replay would claim the old id, and a redelivery the new one.
#[tokio::test]
async fn a_dead_letter_with_an_id_lets_only_the_creation_time_change() {
    let sandbox = Sqlite::fresh(6).await;
    let build = |id, handler: HandlerFn<Sqlite>| {
        let config = SourceConfig::without_broker().id(Place::header(id));
        let builder = Inbox::builder(sandbox.pool.clone()).source("orders", config);
        builder.register(handler).build()
    };
    let first = build("x-id", timed_by_a::handler()).await.unwrap();
    let outcome = first.process(from_orders(foreign("m-1"))).await;
    assert!(matches!(outcome, Ok(Outcome::Unroutable(_))), "{outcome:?}");

    let refused = build("x-other", timed_by_b::handler()).await.unwrap_err();
    assert!(refused.to_string().contains("accept-ids"), "{refused}");
    build("x-id", timed_by_b::handler()).await.unwrap();
}

on_each_database!(
    #[inbox_handler(consumer = "billing", on = "OrderPlaced")]
    async fn charge(
        order: OrderPlaced,
        tx: &mut Tx<Db>,
        id: MessageId,
    ) -> Result<(), HandlerError> {
        bill!(Db, order, id, tx);
        Ok(())
    }

    /// Unlike the sandbox's builders, this leaves the id rules unused until the first message.
    fn reading(sandbox: &Sandbox<Db>, id: Place) -> InboxBuilder<Db> {
        let source = SourceConfig::new(sandbox.broker.queue("orders"));
        let source = source.id(id).message_type(Place::header("x-event"));
        let builder = Inbox::builder(sandbox.pool.clone()).source("orders", source);
        builder.register(charge::handler()).fast_polls()
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn unused_rules_are_replaced_once_their_process_has_stopped_and_used_ones_never() {
        let sandbox = Db::fresh(10).await;
        let (wrong, right) = (
            || reading(&sandbox, Place::IdProperty),
            || reading(&sandbox, Place::header("x-id")),
        );
        let running = wrong()
            .report_interval(Duration::from_millis(100))
            .start()
            .await;
        sandbox.deliver(foreign("m-1")).await;
        sandbox
            .until_count(1, "inbox_reports WHERE kind = 'process'")
            .await;
        let refused = right().build().await.unwrap_err().to_string();
        assert!(refused.contains("stop the process"), "{refused}");
        running.stop().await;

        let running = right().concurrency(1).start().await;
        let ids = ["m-2", "m-3", "m-4"];
        ids.into_iter().for_each(|id| sandbox.publish(foreign(id)));
        sandbox.until_acked().await;
        sandbox
            .admin()
            .await
            .dead_letters()
            .replay(1, "ada")
            .await
            .unwrap();
        sandbox.until_count(4, "ledger").await;
        running.stop().await;
        assert_eq!(sandbox.ledger().await, ["m-2", "m-3", "m-4", "m-1"]);

        sandbox.run("DELETE FROM inbox_processed_messages").await;
        let refused = wrong().build().await.unwrap_err().to_string();
        assert!(refused.contains("accept-ids"), "{refused}");
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn replayed_dead_letters_keep_the_order_of_their_sources_key() {
        let sandbox = Db::fresh(10).await;
        let ids = Vec::from_iter((1..=30).map(|n| format!("m-{n}")));
        let running = reading(&sandbox, Place::IdProperty).start().await;
        for id in &ids {
            sandbox.deliver(foreign(id).key("acc-1")).await;
        }
        running.stop().await;
        let (letters, all) = (
            sandbox.admin().await.dead_letters(),
            Filter::new().all_consumers(),
        );
        letters.replay_all(&all, "ada", drop).await.unwrap();

        let by_key = Capabilities::new().orders_by_key(true);
        let source = SourceConfig::new(sandbox.broker.queue("orders").with_capabilities(by_key));
        let source = source
            .id(Place::header("x-id"))
            .message_type(Place::header("x-event"));
        let inbox = Inbox::builder(sandbox.pool.clone()).source("orders", source);
        let _running = inbox.register(charge::handler()).fast_polls().start().await;
        sandbox.until_count(30, "ledger").await;
        assert_eq!(sandbox.ledger().await, ids);
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_process_whose_rules_were_replaced_claims_nothing_until_they_are_accepted() {
        let sandbox = Db::fresh(10).await;
        let old = || reading(&sandbox, Place::IdProperty).build();
        let (unseen, message) = (old().await.unwrap(), foreign("new").id("old"));
        let new = reading(&sandbox, Place::header("x-id"))
            .build()
            .await
            .unwrap();
        assert_eq!(
            new.process(from_orders(message.clone())).await,
            Ok(Outcome::Processed)
        );

        let (processor, running) = (unseen.processor(), Running::start(unseen));
        sandbox.publish(foreign("other").id("held"));
        until_replaced(&running).await;
        let outcome = processor.process(from_orders(message)).await;
        assert!(matches!(outcome, Ok(Outcome::Retry(_))), "{outcome:?}");
        assert_eq!(sandbox.ledger().await, ["new"]);

        accept_ids(&new.admin(), &old().await.unwrap_err()).await;
        sandbox.until_acked().await;
        assert_eq!(sandbox.ledger().await, ["new", "held"]);
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_shutdown_nacks_the_messages_that_wait_for_replaced_rules() {
        let sandbox = Db::fresh(10).await;
        let old = reading(&sandbox, Place::IdProperty).build().await.unwrap();
        reading(&sandbox, Place::header("x-id"))
            .build()
            .await
            .unwrap();
        sandbox.publish(foreign("new").id("old"));
        let running = Running::start(old);
        until_replaced(&running).await;
        running.stop().await;
        assert_eq!(sandbox.broker.queue_state("orders").ready, 1);
        assert_eq!(sandbox.ledger_total().await, 0);
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn migrating_on_start_works_after_a_schema_only_dump() {
        let sandbox = Db::fresh(10).await;
        sandbox
            .run("DELETE FROM _inbox_migrations; DELETE FROM inbox_namespace")
            .await;
        let inbox = reading(&sandbox, Place::header("x-id")).migrate_on_start();
        let _running = inbox.start().await;
        sandbox.deliver(foreign("m-1")).await;
        sandbox.assert_stored_once("m-1").await;
        assert_eq!(sandbox.count("_inbox_migrations").await, 1);
    }

    #[tokio::test]
    async fn imported_claims_count_as_a_use() {
        let sandbox = Db::fresh(10).await;
        reading(&sandbox, Place::IdProperty).build().await.unwrap();
        sandbox.run("INSERT INTO inbox_processed_messages (message_id, consumer_name) VALUES ('m-1', 'billing')").await;
        reading(&sandbox, Place::header("x-id"))
            .build()
            .await
            .unwrap_err();
    }
);
