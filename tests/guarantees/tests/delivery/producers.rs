//! Payloads in the formats that producers use reach the handler intact, and never appear in the log.

use std::time::Duration;

use inbox_guarantees::dispatch::Serve as _;
use inbox_guarantees::{
    BuilderExt as _, EventLog, OrderPlaced, Running, Sandbox, TestDatabase, bill, eventually, order,
};
use inbox_runtime::__internal::Handler;
use inbox_runtime::adapter::Capabilities;
use inbox_runtime::admin::Filter;
use inbox_runtime::config::RetryPolicy;
use inbox_runtime::{Envelope, HandlerError, MessageId, Place, SourceConfig, Tx, inbox_handler};
use sqlx::Postgres;

const ORDER: &str = r#"{"account":"acc-1","amount":100}"#;
const ORDER_IN_BASE64: &str = "eyJhY2NvdW50IjoiYWNjLTEiLCJhbW91bnQiOjEwMH0=";
const ORDER_IN_GZIP: &[u8] =
    b"\x1f\x8b\x08\0\0\0\0\0\x02\x03\xabVJLN\xce/\xcd+Q\xb2\x02\xb1t\r\x95t\x94\x12s!\x02\
                               \x86\x06\x06\xb5\0\xa7\x870\xc3 \0\0\0";

#[inbox_handler(consumer = "billing", on = "OrderPlaced")]
async fn charge(
    order: OrderPlaced,
    tx: &mut Tx<Postgres>,
    id: MessageId,
) -> Result<(), HandlerError> {
    bill!(Postgres, order, id, tx);
    Ok(())
}

#[inbox_handler(consumer = "billing", max_attempts = 2)]
async fn fail(_: OrderPlaced, _: &mut Tx<Postgres>) -> Result<(), HandlerError> {
    Err("not today".into())
}

fn placed(payload: impl Into<Vec<u8>>) -> Envelope {
    Envelope::new(payload.into()).message_type("OrderPlaced")
}

fn event(id: &str, members: &str) -> Envelope {
    Envelope::new(format!(
        r#"{{"specversion":"1.0","type":"OrderPlaced","source":"/shop-eu","id":"{id}",{members}}}"#
    ))
    .content_type("application/cloudevents+json")
}

/// Starts an inbox that parks failed messages.
async fn start(sandbox: &Sandbox<Postgres>, handler: impl Handler<Db = Postgres>) -> Running {
    let inbox = sandbox
        .inbox_with(Capabilities::new())
        .serve(handler)
        .retry(
            RetryPolicy::default()
                .max_delay_in_memory(Duration::from_millis(1))
                .first_delay(Duration::from_millis(20)),
        );
    inbox.start().await
}

async fn charged(messages: impl IntoIterator<Item = Envelope>) -> Sandbox<Postgres> {
    let sandbox = Postgres::fresh(10).await;
    for message in messages {
        sandbox.publish(message);
    }
    let running = start(&sandbox, charge::handler()).await;
    sandbox.until_acked().await;
    running.stop().await;
    sandbox
}

#[tokio::test]
async fn events_of_two_producers_with_one_id_are_two_messages() {
    let from = |shop: &'static str| placed(ORDER).header("ce_source", shop).header("ce_id", "1");
    let sandbox = charged([
        from("/shop-eu"),
        from("/shop-us"),
        // Many libraries repeat the event's id in the broker's property.
        from("/shop-uk").id("1"),
        from("/shop-ch").id("1"),
        // Copies of the first.
        from("/shop-eu").id("made-by-a-bridge"),
        event("1", &format!(r#""data":{ORDER}"#)),
    ])
    .await;
    assert_eq!(sandbox.ledger_total().await, 4);
    for shop in ["eu", "us", "uk", "ch"] {
        sandbox
            .assert_stored_once(&format!("8:/shop-{shop}:1"))
            .await;
    }
}

#[tokio::test]
async fn equal_messages_without_a_usable_id_are_a_dead_letter_each() {
    let two_ids = placed(ORDER)
        .header("ce_source", "/shop")
        .header("ce_id", "1")
        .header("ce_id", "2");
    for (message, reason) in [
        (two_ids.clone(), "invalid_id"),
        (placed(ORDER), "invalid_id"),
        (order(" "), "invalid_id"),
        (order("").message_type("Other"), "unknown_type"),
        (two_ids.id("1").message_type("Other"), "unknown_type"),
    ] {
        let sandbox = charged(vec![message.clone(); 3]).await;
        assert_eq!(sandbox.dead_letters().await, [reason; 3], "{message:?}");
    }
}

#[tokio::test]
async fn invalid_json_is_neither_an_unknown_nor_an_ignored_type() {
    let sandbox = Postgres::fresh(10).await;
    let source = SourceConfig::new(sandbox.broker.queue("orders"))
        .message_type([Place::payload("/type"), Place::KeyProperty]);
    let inbox = sandbox.builder().source("orders", source).ignore(["Other"]);
    let running = inbox.register(charge::handler()).start().await;
    let whole = r#"{"type":"OrderPlaced","account":"acc-1","amount":100}"#;
    sandbox.deliver(Envelope::new(&whole[..25]).id("m-1")).await;
    sandbox
        .deliver(Envelope::new(&whole[..32]).id("m-2").key("Other"))
        .await;
    sandbox.deliver(Envelope::new(whole).id("m-1")).await;
    running.stop().await;

    sandbox.assert_stored_once("m-1").await;
    assert_eq!(sandbox.dead_letters().await, ["undecodable"; 2]);
    let letters = sandbox.admin().await.dead_letters();
    let causes = letters.causes(&Filter::new()).await.unwrap();
    assert!(
        causes.len() == 1 && causes[0].pattern.contains("invalid JSON"),
        "{causes:?}"
    );
}

#[tokio::test]
async fn a_damaged_event_is_undecodable_if_other_messages_have_their_type_in_a_header() {
    let sandbox = Postgres::fresh(10).await;
    let source =
        SourceConfig::new(sandbox.broker.queue("orders")).message_type([Place::header("kind")]);
    let inbox = sandbox.builder().source("orders", source);
    let running = inbox.register(charge::handler()).start().await;
    sandbox.deliver(event("1", r#""data":{"acc"#)).await;
    running.stop().await;
    assert_eq!(sandbox.dead_letters().await, ["undecodable"]);
    assert_eq!(sandbox.ledger_total().await, 0);
}

#[tokio::test]
async fn every_legal_form_of_a_message_is_processed() {
    let data = format!(r#""data":{ORDER}"#);
    let sandbox = charged([
        event("1", &format!(r#""data_base64":"{ORDER_IN_BASE64}""#)),
        placed(format!("\u{feff}{ORDER}")).id("2"),
        placed(ORDER_IN_GZIP)
            .id("3")
            .header("content-encoding", "gzip"),
        Envelope::new(event("4", &data).payload)
            .header("Content-Type", "application/cloudevents+json"),
    ])
    .await;
    assert_eq!(sandbox.dead_letter_texts().await, [""; 0]);
    assert_eq!(sandbox.balance("acc-1").await, 400);
}

#[tokio::test]
async fn the_attributes_of_an_event_are_never_taken_for_its_message() {
    let sandbox = charged([event("1", r#""account":"acc-1","amount":100"#)]).await;
    assert_eq!(sandbox.ledger_total().await, 0);
    assert_eq!(sandbox.dead_letters().await, ["undecodable"]);
}

#[tokio::test]
async fn an_event_whose_type_cannot_be_read_is_kept_with_the_cause() {
    let batch = Envelope::new("[]").content_type("application/cloudevents-batch+json");
    let texts = charged([batch]).await.dead_letter_texts().await;
    assert!(texts[0].contains("a batch of CloudEvents"), "{texts:?}");
}

#[tokio::test]
async fn a_message_is_the_same_after_park_dead_letter_and_replay() {
    let sandbox = Postgres::fresh(10).await;
    let mut message = placed(ORDER_IN_GZIP)
        .id("m-1")
        .header("Content-Encoding", "gzip");
    message.headers.push_null("tenant");
    sandbox.publish(message.clone());
    let running = start(&sandbox, fail::handler()).await;
    eventually("it is dead-lettered", || async {
        !sandbox.dead_letters().await.is_empty()
    })
    .await;
    running.stop().await;
    assert_eq!(sandbox.dead_letters().await, ["attempts_exhausted"]);

    let letters = sandbox.admin().await.dead_letters();
    let id = letters.list(&Filter::new()).await.unwrap().entries[0].id;
    assert_eq!(letters.get(id).await.unwrap().envelope().unwrap(), message);
    letters.replay(id).await.unwrap();
    let running = start(&sandbox, charge::handler()).await;
    eventually("it is processed", || async {
        sandbox.balance("acc-1").await == 100
    })
    .await;
    running.stop().await;
}

#[tokio::test]
async fn logs_errors_and_debug_output_do_not_show_message_contents() {
    let (log, _guard) = EventLog::of_thread();
    let message = placed(r#"{"account":"acc-1","amount":"hush"}"#)
        .id("m-1")
        .key("hush@example.com")
        .header("authorization", "hush");
    let sandbox = charged([message.clone()]).await;
    let letters = sandbox.admin().await.dead_letters();
    let id = letters.list(&Filter::new()).await.unwrap().entries[0].id;
    let letter = letters.get(id).await.unwrap();
    for shown in [log.text(), format!("{letter:?}"), format!("{message:?}")] {
        assert!(shown.contains("m-1") && !shown.contains("hush"), "{shown}");
    }
    assert!(
        letter
            .entry
            .failure
            .contains("expected i64 at line 1 column 34"),
        "{letter:?}"
    );
}
