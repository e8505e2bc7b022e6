//! A stored handler with an ordering key keeps the producer's order through a lost connection, or `build()` warns and
//! names the settings that would keep it.

use std::num::NonZeroUsize;

use inbox_guarantees::{
    BuilderExt as _, EventLog, OrderPlaced, Running, TestDatabase as _, bill, environment,
    eventually, nats, order, rabbitmq, redis,
};
use inbox_runtime::adapter::Source;
use inbox_runtime::brokers::rabbitmq::QueueKind;
use inbox_runtime::brokers::redis::Redis;
use inbox_runtime::{Envelope, HandlerError, MessageId, SourceConfig, State, Tx, inbox_handler};
use lapin::types::AMQPValue;
use serde_json::json;
use sqlx::{Postgres, Sqlite};

use super::support::Runs;

const IDS: [&str; 3] = ["m-1", "m-2", "m-3"];
const WARNING: &str = "may not redeliver in order";

#[inbox_handler(consumer = "billing", mode = "stored", order_by = "payload:/account")]
async fn charge(
    order: OrderPlaced,
    tx: &mut Tx<Sqlite>,
    id: MessageId,
) -> Result<(), HandlerError> {
    bill!(Sqlite, order, id, tx);
    Ok(())
}

async fn warns(source: impl Source, setting: &str) {
    let (log, _guard) = EventLog::of_thread();
    let sandbox = Sqlite::fresh(5).await;
    let builder = sandbox.builder().source("orders", source);
    builder.register(charge::handler()).build().await.unwrap();
    let log = log.text();
    assert!(
        log.lines()
            .any(|line| line.contains(WARNING) && line.contains(setting)),
        "{log}"
    );
}

/// The source must hold the messages `IDS`. The first of them is lost with its connection.
async fn keeps_the_order(source: impl Source) {
    let (log, _guard) = EventLog::of_thread();
    let mut lost = source.open(NonZeroUsize::MIN).await.unwrap();
    lost.deliveries.next().await.unwrap().unwrap();
    drop(lost);
    let sandbox = Sqlite::fresh(5).await;
    let builder = sandbox
        .builder()
        .source("orders", SourceConfig::new(source).prefetch(1));
    let inbox = builder.register(charge::handler()).build().await;
    let running = Running::start(inbox.unwrap());
    sandbox.until_count(3, "ledger").await;
    running.stop().await;
    assert_eq!(sandbox.ledger().await, IDS);
    assert!(!log.text().contains(WARNING), "{}", log.text());
}

#[tokio::test]
async fn jetstream_needs_a_single_unacked_message() {
    let stream = nats::TestStream::new(json!({})).await;
    warns(
        stream.source(),
        "`max_ack_pending` to 1, and call `SourceConfig::prefetch(1)`",
    )
    .await;

    let settings = json!({ "max_ack_pending": 1, "ack_wait": 2_000_000_000 });
    let stream = nats::TestStream::new(settings).await;
    for id in IDS {
        stream.publish(order(id)).await;
    }
    keeps_the_order(stream.source()).await;
}

#[tokio::test]
async fn rabbitmq_needs_a_single_active_consumer() {
    let queue = rabbitmq::TestQueue::new(QueueKind::Classic).await;
    warns(queue.source(), "`x-single-active-consumer`").await;

    let single = [("x-single-active-consumer", AMQPValue::Boolean(true))];
    let queue =
        rabbitmq::TestQueue::on(&environment("AMQP_URL"), QueueKind::Classic, &single).await;
    for id in IDS {
        queue.publish(order(id)).await;
    }
    keeps_the_order(queue.source()).await;
}

#[tokio::test]
async fn redis_needs_a_consumer_name() {
    let stream = redis::TestStream::new().await;
    warns(
        Redis::new(&stream.url).stream(&stream.key, redis::GROUP),
        "`consumer_name`",
    )
    .await;

    stream.publish(&IDS).await;
    keeps_the_order(stream.source()).await;
}

#[inbox_handler(
    consumer = "billing",
    mode = "stored",
    order_by = "header:account",
    timeout = "3m"
)]
async fn charge_when_released(
    order: OrderPlaced,
    tx: &mut Tx<Postgres>,
    id: MessageId,
    State(runs): State<Runs>,
) -> Result<(), HandlerError> {
    runs.enter(id.as_str());
    runs.wait().await;
    bill!(Postgres, order, id, tx);
    Ok(())
}

async fn runs_keys_concurrently(source: impl Source, publish: impl AsyncFn(Envelope)) {
    const KEYS: [&str; 3] = ["a", "b", "c"];
    let ids_of = |key| [1, 2, 3].map(|number| format!("{key}-{number}"));
    for key in KEYS {
        for id in ids_of(key) {
            publish(order(&id).header("account", key)).await;
        }
    }
    let (log, _guard) = EventLog::of_thread();
    let (sandbox, runs) = (Postgres::fresh(8).await, Runs::new());
    let builder = sandbox
        .builder()
        .source("orders", SourceConfig::new(source).prefetch(1));
    let builder = builder.register(charge_when_released::handler());
    let running = builder.state(runs.clone()).start().await;
    eventually("each key has a running message", || async {
        runs.entered().len() == KEYS.len()
    })
    .await;
    sandbox.until_count(9, "inbox_messages").await;
    runs.pass(9);
    sandbox.until_count(9, "ledger").await;
    running.stop().await;
    let by_key = "SELECT msg_id FROM ledger ORDER BY left(msg_id, 1), id";
    assert_eq!(sandbox.texts(by_key).await, KEYS.map(ids_of).concat());
    assert!(!log.text().contains(WARNING), "{}", log.text());
}

#[tokio::test]
async fn keys_run_concurrently_and_in_order_behind_jetstream_with_a_prefetch_of_one() {
    let stream = nats::TestStream::new(json!({ "max_ack_pending": 1 })).await;
    runs_keys_concurrently(stream.source(), async |it| stream.publish(it).await).await;
}

#[tokio::test]
async fn keys_run_concurrently_and_in_order_behind_a_quorum_queue_with_a_prefetch_of_one() {
    let arguments = [
        ("x-single-active-consumer", AMQPValue::Boolean(true)),
        ("x-delivery-limit", AMQPValue::LongInt(i32::MAX)),
    ];
    let queue =
        rabbitmq::TestQueue::on(&environment("AMQP_URL"), QueueKind::Quorum, &arguments).await;
    let source = queue.source().delivery_limit(u32::MAX);
    warns(source.clone(), "`SourceConfig::prefetch(1)`").await;
    runs_keys_concurrently(source, async |it| queue.publish(it).await).await;
}

#[tokio::test]
async fn the_prefetch_of_one_source_does_not_limit_another() {
    let single = || nats::TestStream::new(json!({ "max_ack_pending": 1 }));
    let (limited, other, sandbox) = tokio::join!(single(), single(), Sqlite::fresh(5));
    let builder = sandbox
        .builder()
        .source("limited", SourceConfig::new(limited.source()).prefetch(1))
        .source("other", SourceConfig::new(other.source()).id_scope("other"));
    let refused = builder
        .register(charge::handler())
        .build()
        .await
        .unwrap_err();
    assert_eq!(refused.problems().len(), 1, "{refused}");
    for word in ["`other`", "prefetch of 32", "`SourceConfig::prefetch`"] {
        assert!(refused.problems()[0].contains(word), "{word}: {refused}");
    }
}
