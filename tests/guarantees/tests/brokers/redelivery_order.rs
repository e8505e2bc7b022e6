//! A stored handler with an ordering key keeps the producer's order through a lost connection, or `build()` warns and
//! names the settings that would keep it.

use std::num::NonZeroUsize;

use inbox_guarantees::{
    EventLog, OrderPlaced, Running, TestDatabase as _, bill, environment, nats, order, rabbitmq,
    redis,
};
use inbox_runtime::adapter::Source;
use inbox_runtime::brokers::rabbitmq::QueueKind;
use inbox_runtime::brokers::redis::Redis;
use inbox_runtime::{HandlerError, MessageId, Tx, inbox_handler};
use lapin::types::AMQPValue;
use serde_json::json;
use sqlx::Sqlite;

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
    let builder = sandbox.builder().source("orders", source);
    let inbox = builder
        .register(charge::handler())
        .prefetch(1)
        .build()
        .await;
    let running = Running::start(inbox.unwrap());
    sandbox.until_count(3, "ledger").await;
    running.stop().await;
    assert_eq!(sandbox.ledger().await, IDS);
    assert!(!log.text().contains(WARNING), "{}", log.text());
}

#[tokio::test]
async fn jetstream_needs_a_single_unacked_message() {
    let stream = nats::TestStream::new(json!({})).await;
    warns(stream.source(), "`max_ack_pending`").await;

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
