//! The test kit reads a message as its real source does.

use std::time::Duration;

use inbox_guarantees::{Sandbox, TestDatabase as _, sqs};
use inbox_runtime::adapter::Source;
use inbox_runtime::brokers::kafka::Kafka;
use inbox_runtime::brokers::nats::Nats;
use inbox_runtime::brokers::redis::Redis;
use inbox_runtime::brokers::sqs::Sqs;
use inbox_runtime::brokers::webhooks::{GitHub, Slack, StandardWebhooks, Stripe, Webhook};
use inbox_runtime::testing::{TestInbox, TestOutcome};
use inbox_runtime::{Envelope, MessageId, ProcessRequest, SourceConfig, Tx, inbox_handler};
use serde_json::{Value, json};
use sqlx::Sqlite;

/// A structured CloudEvent, which needs its content type everywhere but on NATS.
const EVENT: &str =
    r#"{"specversion":"1.0","source":"/shop","id":"1","type":"paid","data":{"cents":7}}"#;

#[inbox_handler(consumer = "billing", on = "paid")]
async fn book(
    body: Value,
    tx: &mut Tx<Sqlite>,
    id: MessageId,
    envelope: Envelope,
) -> sqlx::Result<()> {
    assert_eq!(envelope.headers.get("authorization"), None);
    let insert = sqlx::query("INSERT INTO ledger (account, amount, msg_id) VALUES ('acc-1', ?, ?)");
    insert
        .bind(body["cents"].as_i64())
        .bind(id.as_str())
        .execute(tx)
        .await?;
    Ok(())
}

/// Delivers a message twice, and returns the ids under which it was booked, or else its outcome.
async fn booked(
    sandbox: &Sandbox<Sqlite>,
    source: SourceConfig,
    message: Envelope,
) -> Result<Vec<String>, TestOutcome> {
    // Each test inbox has its own tables, so only the ledger remains from an earlier call.
    sandbox.run("DELETE FROM ledger").await;
    let inbox = TestInbox::start(&sandbox.pool, |inbox| {
        let inbox = inbox.retention(Duration::from_hours(31 * 24));
        inbox
            .source("shop", source.clone())
            .register(book::handler())
    })
    .await;
    match inbox.deliver(message.clone()).await {
        TestOutcome::Processed => assert_eq!(inbox.deliver(message).await, TestOutcome::Duplicate),
        other => return Err(other),
    }
    Ok(sandbox
        .texts("SELECT msg_id FROM ledger WHERE amount = 7")
        .await)
}

async fn assert_booked(
    sandbox: &Sandbox<Sqlite>,
    source: impl Source,
    message: Envelope,
    id: &str,
) {
    assert_eq!(
        booked(sandbox, SourceConfig::new(source), message)
            .await
            .unwrap(),
        [id]
    );
}

fn kafka() -> impl Source {
    Kafka::new("unused:1").topic("shop").group("billing")
}

fn sqs() -> impl Source {
    let client = aws_sdk_sqs::Client::from_conf(sqs::config("http://unused").build());
    Sqs::new(client).queue("http://unused/shop")
}

#[tokio::test(flavor = "multi_thread")]
async fn a_webhook_has_the_id_type_and_headers_that_its_scheme_gives_it() {
    let sandbox = Sqlite::fresh(4).await;
    let body = r#"{"id":"evt_1","event_id":"Ev1","type":"paid","cents":7}"#;
    let request = || Envelope::new(body).header("authorization", "Bearer hush");
    assert_booked(
        &sandbox,
        Webhook::new("/", Stripe::new("s")),
        request(),
        "shop/evt_1",
    )
    .await;
    assert_booked(
        &sandbox,
        Webhook::new("/", Stripe::new("s")),
        request().id("other"),
        "shop/evt_1",
    )
    .await;
    assert_booked(
        &sandbox,
        Webhook::new("/", Slack::new("s")),
        request(),
        "shop/Ev1",
    )
    .await;
    let standard = || Webhook::new("/", StandardWebhooks::new("whsec_c2VjcmV0"));
    assert_booked(
        &sandbox,
        standard(),
        request().header("webhook-id", "msg_1"),
        "shop/msg_1",
    )
    .await;
    let github = || Webhook::new("/", GitHub::new("s"));
    let push = request()
        .header("X-GitHub-Delivery", "d-1")
        .header("X-GitHub-Event", "paid");
    assert_booked(&sandbox, github(), push, "shop/d-1").await;
    assert_booked(
        &sandbox,
        github(),
        request().id("d-2").message_type("paid"),
        "shop/d-2",
    )
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_broker_message_has_the_id_and_type_of_its_headers_subject_or_wrapper() {
    let sandbox = Sqlite::fresh(4).await;
    let sent = || Envelope::new(r#"{"cents":7}"#).header("message-id", "m-1");
    let nats = || Nats::new("nats://unused").consumer("SHOP", "billing");
    assert_booked(
        &sandbox,
        kafka(),
        sent().header("message-type", "paid"),
        "m-1",
    )
    .await;
    assert_booked(&sandbox, nats(), sent().key("paid"), "m-1").await;
    assert_booked(&sandbox, nats(), Envelope::new(EVENT), "5:/shop:1").await;
    let redis = Redis::new("redis://unused").stream("shop", "billing");
    assert_booked(&sandbox, redis, sent().header("type", "paid"), "m-1").await;
    assert_booked(&sandbox, sqs(), sent().header("type", "paid"), "m-1").await;
    let text = |value| json!({ "Type": "String", "Value": value });
    let notification = json!({
        "Type": "Notification",
        "TopicArn": "arn:aws:sns:eu-west-1:1:shop",
        "Message": r#"{"cents":7}"#,
        "MessageAttributes": { "message-id": text("m-1"), "type": text("paid") },
    });
    assert_booked(
        &sandbox,
        sqs(),
        Envelope::new(notification.to_string()),
        "m-1",
    )
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_error_for_an_unlabeled_cloud_event_names_a_transform_that_reads_it() {
    #[rustfmt::skip]
    fn labeled(source: SourceConfig) -> SourceConfig {
        source.id("cloudevents").transform(|it| async { Ok(it.content_type("application/cloudevents+json")) })
    }
    let (_, line) = include_str!("kit.rs")
        .split_once("        source.id(")
        .unwrap();
    let line = line.lines().next().unwrap();

    let sandbox = Sqlite::fresh(4).await;
    // Python's SDK sends the content type of the event's data, or none.
    let messages = [
        Envelope::new(EVENT),
        Envelope::new(EVENT).header("content-type", "application/json"),
    ];
    for source in [SourceConfig::new(kafka()), SourceConfig::new(sqs())] {
        for message in &messages {
            let outcome = booked(&sandbox, source.clone(), message.clone()).await;
            assert!(
                matches!(&outcome, Err(TestOutcome::DeadLetter(why)) if why.contains(line)),
                "{outcome:?}"
            );
            assert_eq!(
                booked(&sandbox, labeled(source.clone()), message.clone())
                    .await
                    .unwrap(),
                ["5:/shop:1"]
            );
        }
    }

    // This source reads such events in its own way, and must not be told to change their ids.
    let plain = SourceConfig::new(kafka())
        .id("payload:/id")
        .message_type("payload:/type");
    let outcome = booked(
        &sandbox,
        plain,
        Envelope::new(EVENT.replace("paid", "viewed")),
    )
    .await;
    assert!(
        matches!(&outcome, Err(TestOutcome::DeadLetter(why)) if !why.contains("CloudEvent")),
        "{outcome:?}"
    );
}

#[inbox_handler(consumer = "audit")]
async fn note(number: i64, tx: &mut Tx<Sqlite>, id: MessageId) -> sqlx::Result<()> {
    let insert = sqlx::query("INSERT INTO ledger (account, amount, msg_id) VALUES ('acc-1', ?, ?)");
    insert.bind(number).bind(id.as_str()).execute(tx).await?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn every_order_is_checked_across_two_sources_of_a_handler_without_on() {
    let sandbox = Sqlite::fresh(4).await;
    let inbox = TestInbox::start(&sandbox.pool, |inbox| {
        let source = |scope| SourceConfig::new(kafka()).id_scope(scope);
        inbox
            .source("eu", source("eu"))
            .source("us", source("us"))
            .register(note::handler())
    })
    .await;
    let messages = |n: i64| {
        ["eu", "us"].map(|source| {
            ProcessRequest::new(Envelope::new(n.to_string()).id(n.to_string())).source(source)
        })
    };
    let scopes = async |n| {
        let scopes = "SELECT substr(msg_id, 1, 2) FROM ledger WHERE amount = ? ORDER BY 1";
        sqlx::query_scalar(scopes)
            .bind(n)
            .fetch_all(&sandbox.pool)
            .await
    };
    let scopes: Vec<String> = inbox.check_every_order(messages, scopes).await;
    assert_eq!(scopes, ["eu", "us"]);
}
