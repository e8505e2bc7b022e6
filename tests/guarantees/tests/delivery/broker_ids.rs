//! A message without a producer's id can be identified by the id that its broker gave it.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use inbox_guarantees::{BuilderExt as _, OrderPlaced, TestDatabase as _, bill, order};
use inbox_runtime::adapter::Capabilities;
use inbox_runtime::testing::{self, TestInbox};
use inbox_runtime::{
    Envelope, HandlerError, MessageId, Outcome, Place, SourceConfig, Tx, inbox_handler,
};
use sqlx::Sqlite;

#[inbox_handler(consumer = "billing")]
async fn charge(
    order: OrderPlaced,
    tx: &mut Tx<Sqlite>,
    id: MessageId,
) -> Result<(), HandlerError> {
    bill!(Sqlite, order, id, tx);
    Ok(())
}

fn record(broker_id: &str) -> Envelope {
    Envelope::new(order("").payload).broker_id(broker_id)
}

#[tokio::test]
async fn a_broker_id_of_any_length_identifies_a_message_for_process() {
    let sandbox = Sqlite::fresh(4).await;
    let source = SourceConfig::without_broker()
        .id(Place::BrokerId)
        .id_scope("eu");
    let inbox = sandbox
        .builder()
        .source("direct", source)
        .register(charge::handler());
    let inbox = inbox.build().await.unwrap();
    for expected in [Outcome::Processed, Outcome::Duplicate] {
        for offset in 0..2 {
            let message = record(&format!("{}:0:{offset}:1700000000000", "t".repeat(249)));
            assert_eq!(inbox.process(message).await, Ok(expected.clone()));
        }
    }
    let forged = order("m-1").header("broker_id", "1");
    assert!(matches!(
        inbox.process(forged).await,
        Ok(Outcome::Unroutable(_))
    ));
    assert_eq!(sandbox.balance("acc-1").await, 200);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_broker_id_survives_parking_and_a_transform() {
    let (sandbox, is_up) = (Sqlite::fresh(6).await, Arc::new(AtomicBool::new(false)));
    let queue = sandbox.broker.queue("orders");
    let queue = queue.with_capabilities(Capabilities::new().has_broker_ids(true));
    let vault = Arc::clone(&is_up);
    let source = SourceConfig::new(queue)
        .id(Place::BrokerId)
        .transform(move |envelope| {
            std::future::ready(match vault.load(Ordering::SeqCst) {
                true => Ok(Envelope::new(envelope.payload)),
                false => Err("the vault is down".into()),
            })
        });
    let inbox = sandbox
        .builder()
        .source("orders", source)
        .register(charge::handler());
    let _running = inbox.fast_polls().start().await;
    sandbox.deliver(record("orders:1")).await;
    is_up.store(true, Ordering::SeqCst);
    sandbox.until_count(1, "ledger").await;
    sandbox.deliver(record("orders:1")).await;
    sandbox.assert_stored_once("orders:1").await;
}

#[tokio::test]
async fn a_broker_id_is_rejected_as_another_value_and_where_there_is_none() {
    let sandbox = Sqlite::fresh(4).await;
    let queue = || sandbox.broker.queue("orders");
    let as_part = Place::parts([Place::header("x"), Place::BrokerId]);
    for (source, says) in [
        (
            SourceConfig::new(queue().with_capabilities(Capabilities::new())).id(as_part),
            "no identity",
        ),
        (
            SourceConfig::new(queue()).key(Place::BrokerId),
            "only for the id",
        ),
    ] {
        let inbox = sandbox
            .builder()
            .source("orders", source)
            .register(charge::handler());
        let error = inbox.build().await.unwrap_err().to_string();
        assert!(
            error.contains("`broker_id`") && error.contains(says),
            "{error}"
        );
    }
}

#[tokio::test]
async fn the_test_kit_uses_the_id_of_a_message_as_its_broker_id() {
    let sandbox = Sqlite::fresh(6).await;
    let inbox = TestInbox::start(&sandbox.pool, |builder| {
        let source = SourceConfig::without_broker().id(Place::BrokerId);
        builder.source("orders", source).register(charge::handler())
    })
    .await;
    let body = serde_json::json!({ "account": "acc-1", "amount": 100 });
    for expected in [
        testing::TestOutcome::Processed,
        testing::TestOutcome::Duplicate,
    ] {
        assert_eq!(inbox.deliver(testing::message("1", &body)).await, expected);
    }
    assert_eq!(sandbox.balance("acc-1").await, 100);
}
