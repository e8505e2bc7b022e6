//! With `ignore_unknown_types`, a source drops new deliveries of other types, and nothing else.

use inbox_guarantees::{
    BuilderExt as _, OrderPlaced, Sandbox, TestDatabase as _, bill, eventually, from_orders, order,
};
use inbox_runtime::admin::Filter;
use inbox_runtime::brokers::nats::Nats;
use inbox_runtime::testing::{TestInbox, TestOutcome};
use inbox_runtime::{
    Envelope, HandlerError, InboxBuilder, MessageId, Outcome, SourceConfig, Tx, inbox_handler,
};
use sqlx::Sqlite;

#[inbox_handler(consumer = "billing", on = "OrderPlaced")]
async fn charge(
    order: OrderPlaced,
    tx: &mut Tx<Sqlite>,
    id: MessageId,
) -> Result<(), HandlerError> {
    bill!(Sqlite, order, id, tx);
    Ok(())
}

#[inbox_handler(consumer = "billing", on = "OrderPlaced", mode = "stored")]
async fn charge_stored(
    order: OrderPlaced,
    tx: &mut Tx<Sqlite>,
    id: MessageId,
) -> Result<(), HandlerError> {
    charge(order, tx, id).await
}

fn orders(sandbox: &Sandbox<Sqlite>) -> SourceConfig {
    SourceConfig::new(sandbox.broker.queue("orders"))
}

fn billing(sandbox: &Sandbox<Sqlite>, source: SourceConfig) -> InboxBuilder<Sqlite> {
    let builder = sandbox.builder().fast_polls().fast_retries();
    builder.source("orders", source).register(charge::handler())
}

fn viewed(id: &str) -> Envelope {
    order(id).message_type("OrderViewed")
}

#[tokio::test(flavor = "multi_thread")]
async fn a_new_delivery_is_acked_and_counted_only_if_its_type_was_read() {
    for handler in [charge::handler(), charge_stored::handler()] {
        let sandbox = Sqlite::fresh(8).await;
        let source = orders(&sandbox).message_type(["payload:/kind", "header:x-event", "type"]);
        let builder = sandbox
            .builder()
            .source("orders", source.ignore_unknown_types());
        let inbox = builder.register(handler).build().await.unwrap();
        let outcome = inbox.process(from_orders(viewed("direct"))).await;
        assert_eq!(outcome, Ok(Outcome::Ignored));

        let running = inbox_guarantees::Running::start(inbox);
        for message in [
            viewed("viewed"),
            Envelope::new("{}").id("untyped"),
            Envelope::new("{not JSON")
                .id("unreadable")
                .message_type("OrderViewed"),
            Envelope::new(r#"{"kind":["OrderPlaced"]}"#)
                .id("no text")
                .message_type("OrderViewed"),
            viewed("ambiguous")
                .header("x-event", "OrderPlaced")
                .header("x-event", "other"),
            order("placed"),
        ] {
            sandbox.deliver(message).await;
        }
        sandbox.until_count(1, "ledger").await;
        assert_eq!(running.monitor().total().ignored, 2);
        running.stop().await;

        sandbox.assert_stored_once("placed").await;
        let dead = "SELECT message_id FROM inbox_dead_letters ORDER BY message_id";
        assert_eq!(
            sandbox.texts(dead).await,
            ["ambiguous", "no text", "unreadable", "untyped"]
        );
        assert_eq!(
            sandbox
                .count("inbox_messages WHERE message_id <> 'placed'")
                .await,
            0
        );
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_replayed_message_is_not_dropped() {
    let sandbox = Sqlite::fresh(8).await;
    let running = billing(&sandbox, orders(&sandbox)).start().await;
    sandbox.deliver(viewed("m-1")).await;
    running.stop().await;
    let texts = sandbox.dead_letter_texts().await;
    assert!(
        texts[0].contains("SourceConfig::ignore_unknown_types"),
        "{texts:?}"
    );

    let (admin, all) = (sandbox.admin().await, Filter::new().all_consumers());
    admin.dead_letters().replay_all(&all, drop).await.unwrap();
    let running = billing(&sandbox, orders(&sandbox).ignore_unknown_types())
        .start()
        .await;
    until_dead_for_its_type(&sandbox).await;
    assert_eq!(running.monitor().total().ignored, 0);
    running.stop().await;
    assert_eq!(admin.dead_letters().count(&all).await.unwrap(), 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_message_that_was_parked_for_its_transform_is_not_dropped() {
    let sandbox = Sqlite::fresh(8).await;
    let source = || orders(&sandbox).id("property").ignore_unknown_types();
    let failing = source()
        .unordered()
        .transform(|_| async { Err("the registry is down".into()) });
    let running = billing(&sandbox, failing).start().await;
    sandbox.deliver(viewed("m-1")).await;
    running.stop().await;
    assert_eq!(sandbox.count("inbox_messages").await, 1);

    let running = billing(&sandbox, source().transform(|it| async { Ok(it) }))
        .start()
        .await;
    until_dead_for_its_type(&sandbox).await;
    running.stop().await;
}

async fn until_dead_for_its_type(sandbox: &Sandbox<Sqlite>) {
    eventually("the message is a dead letter", || async {
        let texts = sandbox.dead_letter_texts().await;
        texts
            .iter()
            .any(|it| it.contains("drops only new deliveries"))
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_option_belongs_to_one_source_also_in_the_test_kit() {
    let sandbox = Sqlite::fresh(8).await;
    let inbox = TestInbox::start(&sandbox.pool, |builder| {
        builder
            .source(
                "shared",
                SourceConfig::without_broker().ignore_unknown_types(),
            )
            .source("ours", SourceConfig::without_broker().id_scope("ours"))
            .register(charge::handler())
    })
    .await;
    assert_eq!(
        inbox.source("shared").deliver(viewed("m-1")).await,
        TestOutcome::Ignored
    );
    assert_eq!(inbox.monitor().total().ignored, 1);
    let outcome = inbox.source("ours").deliver(viewed("m-1")).await;
    assert!(matches!(outcome, TestOutcome::DeadLetter(_)), "{outcome:?}");
}

#[tokio::test]
async fn the_option_is_refused_where_it_would_drop_more_than_unknown_types() {
    let sandbox = Sqlite::fresh(8).await;
    for (source, says) in [
        (SourceConfig::local(), "remove `.ignore_unknown_types("),
        (nats(), "say where the type is"),
    ] {
        let refused = billing(&sandbox, source.ignore_unknown_types())
            .build()
            .await;
        let refused = refused.unwrap_err().to_string();
        assert!(refused.contains(says), "{refused}");
    }
}

fn nats() -> SourceConfig {
    SourceConfig::new(Nats::new("nats://127.0.0.1:1").consumer("SHOP", "billing"))
}

#[tokio::test(flavor = "multi_thread")]
async fn a_nats_subject_is_not_taken_for_a_type_that_is_missing() {
    let sandbox = Sqlite::fresh(8).await;
    let inbox = TestInbox::start(&sandbox.pool, |builder| {
        let source = nats().message_type("header:type").ignore_unknown_types();
        builder.source("orders", source).register(charge::handler())
    })
    .await;
    let sent = || Envelope::new("{}").id("m-1").key("shop.orders");
    for name in ["type", "ce-type"] {
        assert_eq!(
            inbox.deliver(sent().header(name, "OrderViewed")).await,
            TestOutcome::Ignored
        );
    }
    let ambiguous = sent()
        .id("m-2")
        .header("ce-type", "OrderPlaced")
        .header("ce-type", "other");
    for message in [sent(), ambiguous] {
        let outcome = inbox.deliver(message).await;
        assert!(matches!(outcome, TestOutcome::DeadLetter(_)), "{outcome:?}");
    }
}
