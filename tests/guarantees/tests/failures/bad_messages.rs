//! Bad messages stop good ones only if the circuit breaker is enabled, and only if nothing else succeeds.

use std::time::Duration;

use inbox_guarantees::{BuilderExt as _, OrderPlaced, TestDatabase, order};
use inbox_runtime::config::CircuitBreaker;
use inbox_runtime::handler::FailedMessage;
use inbox_runtime::testing::TestInbox;
use inbox_runtime::{
    Envelope, HandlerError, InboxBuilder, MessageId, Place, SourceConfig, Tx, inbox_handler,
};
use sqlx::Sqlite;

#[inbox_handler(consumer = "billing", on = "OrderPlaced")]
async fn inline(order: OrderPlaced, tx: &mut Tx<Sqlite>, id: MessageId) -> sqlx::Result<()> {
    Sqlite::bill(tx, &order, id.as_str()).await
}

#[inbox_handler(consumer = "billing", on = "OrderPlaced", mode = "stored")]
async fn stored(order: OrderPlaced, tx: &mut Tx<Sqlite>, id: MessageId) -> sqlx::Result<()> {
    inline(order, tx, id).await
}

fn undecodable() -> Envelope {
    Envelope::new("{").message_type("OrderPlaced")
}

#[tokio::test]
async fn by_default_one_tenants_bad_messages_do_not_stop_another() {
    for handler in [inline::handler(), stored::handler()] {
        let sandbox = Sqlite::fresh(5).await;
        for n in 0..30 {
            sandbox.publish(undecodable().id(format!("m-{n}")).header("tenant", "a"));
        }
        let inbox = sandbox.inbox().tenant(Place::header("tenant"));
        let running = inbox.register(handler).start().await;
        // An open breaker would keep most of them waiting.
        sandbox.until_count(30, "inbox_dead_letters").await;
        sandbox.publish(order("good").header("tenant", "b"));
        sandbox.until_count(1, "ledger").await;
        running.stop().await;
    }
}

#[tokio::test]
async fn a_rewind_does_not_open_the_breaker() {
    // If it opens, the messages that it holds are never acked.
    let breaker = CircuitBreaker::default()
        .failure_threshold(2)
        .probe_interval(Duration::from_hours(1));
    for handler in [inline::handler(), stored::handler()] {
        let sandbox = Sqlite::fresh(5).await;
        let inbox = sandbox.inbox().register(handler).circuit_breaker(breaker);
        let running = inbox.start().await;
        for _ in ["first delivery", "rewind"] {
            for n in 0..3 {
                let unknown_type = order(&format!("other-{n}")).message_type("Other");
                let without_id = undecodable();
                sandbox.publish(unknown_type);
                sandbox.publish(without_id);
                sandbox.deliver(undecodable().id(format!("bad-{n}"))).await;
                sandbox.deliver(order(&format!("m-{n}"))).await;
                sandbox
                    .until_count(1, &format!("ledger WHERE msg_id = 'm-{n}'"))
                    .await;
            }
        }
        // Copies do not count, even without duplicates between them.
        for n in 0..3 {
            sandbox
                .deliver(order(&format!("other-{n}")).message_type("Other"))
                .await;
        }
        sandbox.publish(order("new"));
        sandbox.until_count(4, "ledger").await;
        running.stop().await;
        assert_eq!(sandbox.ledger().await, ["m-0", "m-1", "m-2", "new"]);
    }
}

#[tokio::test]
async fn duplicates_do_not_keep_the_breaker_from_opening() {
    let sandbox = Sqlite::fresh(5).await;
    let breaker = CircuitBreaker::default()
        .failure_threshold(2)
        .probe_interval(Duration::from_millis(10));
    let inbox = sandbox.inbox().register(inline::handler());
    let running = inbox.circuit_breaker(breaker).start().await;
    for n in 0..3 {
        sandbox.deliver(order("m-1")).await;
        sandbox.deliver(undecodable().id(format!("bad-{n}"))).await;
    }
    running.stop().await;
    assert_eq!(sandbox.dead_letters().await, ["undecodable"; 2]);
}

#[tokio::test]
async fn a_transforms_panics_open_the_breaker_and_its_rejections_do_not() {
    let sandbox = Sqlite::fresh(5).await;
    let breaker = CircuitBreaker::default()
        .failure_threshold(2)
        .probe_interval(Duration::from_millis(10));
    let deploy = |transform: fn(Envelope) -> Result<Envelope, HandlerError>| {
        let source = SourceConfig::new(sandbox.broker.queue("orders"))
            .transform(move |envelope| async move { transform(envelope) })
            .id([Place::IdProperty]);
        let inbox = sandbox.builder().source("orders", source).fast_polls();
        inbox
            .register(inline::handler())
            .circuit_breaker(breaker)
            .start()
    };
    let running = deploy(|envelope| match envelope.id.as_deref() {
        Some("r-1" | "r-2") => Err(HandlerError::reject("unknown key")),
        _ => panic!("a bug"),
    })
    .await;
    for id in ["r-1", "r-2", "m-1", "m-2", "m-3"] {
        sandbox.deliver(order(id)).await;
    }
    running.stop().await;
    assert_eq!(sandbox.dead_letters().await, ["rejected"; 4]);

    let running = deploy(Ok).await;
    sandbox.until_count(1, "ledger").await;
    running.stop().await;
    assert_eq!(sandbox.ledger().await, ["m-3"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn an_inbox_with_a_dead_letter_hook_must_enable_or_disable_the_breaker() {
    async fn refund(_: FailedMessage<'_>, _: &mut Tx<Sqlite>) -> Result<(), HandlerError> {
        Ok(())
    }
    fn hooked(builder: InboxBuilder<Sqlite>) -> InboxBuilder<Sqlite> {
        builder.register(inline::handler().dead_letter_hook(refund))
    }
    let sandbox = Sqlite::fresh(5).await;
    let error = hooked(sandbox.inbox()).build().await.unwrap_err();
    assert!(
        error.to_string().contains(".circuit_breaker(None)"),
        "{error}"
    );

    let settings = serde_json::from_str(r#"{ "circuit_breaker": { "enabled": false } }"#).unwrap();
    for chosen in [
        sandbox.inbox().circuit_breaker(None),
        sandbox.inbox().circuit_breaker(CircuitBreaker::default()),
        sandbox.inbox().settings(settings),
    ] {
        drop(hooked(chosen).build().await.unwrap());
    }

    // The test kit needs no choice, which may be in a file that only production loads.
    let kit = TestInbox::start(&sandbox.pool, hooked).await;
    kit.deliver(order("m-1")).await;
    assert_eq!(sandbox.ledger().await, ["m-1"]);
}
