//! Each restart uses up a delivery of every prefetched message. A broker's limit gets a warning, or leaves enough room.

use std::num::NonZeroUsize;
use std::time::Duration;

use inbox_guarantees::{
    BuilderExt as _, EventLog, OrderPlaced, TestDatabase as _, bill, environment, eventually,
    kafka, nats, order, rabbitmq, redis, sqs, unique,
};
use inbox_runtime::adapter::{ConsumerLimits, Source};
use inbox_runtime::brokers::rabbitmq::{Declaration, QueueKind};
use inbox_runtime::{HandlerError, MessageId, State, Tx, inbox_handler};
use lapin::types::AMQPValue;
use serde_json::json;
use sqlx::Sqlite;

use super::support::{Runs, billing, recorded, until_billed};

const IDS: [&str; 8] = ["m-1", "m-2", "m-3", "m-4", "m-5", "m-6", "m-7", "m-8"];
const RESTARTS: usize = 5;

#[inbox_handler(consumer = "billing", max_attempts = 2, timeout = "3m")]
async fn charge(
    order: OrderPlaced,
    tx: &mut Tx<Sqlite>,
    id: MessageId,
    State(runs): State<Runs>,
) -> Result<(), HandlerError> {
    runs.enter(id.as_str());
    runs.wait().await;
    bill!(Sqlite, order, id, tx);
    Ok(())
}

/// The source must hold the messages `IDS`. Each process prefetches all that are left, and finishes one of them.
async fn survives_restarts(source: impl Source + Clone) {
    let limits = ConsumerLimits::new(NonZeroUsize::MIN, Duration::from_mins(3), 2);
    assert_eq!(source.inspect(&limits).await.unwrap().warnings, [""; 0]);
    let (sandbox, runs) = (Sqlite::fresh(5).await, Runs::new());
    let start = async || {
        let (builder, record) = recorded(sandbox.builder(), &runs, source.clone());
        let builder = builder.register(charge::handler()).prefetch(IDS.len());
        (builder.start().await, record)
    };
    for _ in 0..RESTARTS {
        let (billed, entered) = (sandbox.ledger().await, runs.entered().len());
        let (running, record) = start().await;
        eventually("the backlog is prefetched", || async {
            let mut left = IDS.iter().filter(|id| !billed.iter().any(|it| it == *id));
            runs.entered().len() > entered && left.all(|id| record.deliveries(id) > 0)
        })
        .await;
        let monitor = running.monitor();
        tokio::join!(running.stop(), async {
            eventually("it stops", || async { monitor.health().is_stopping }).await;
            runs.pass(1);
        });
    }
    runs.pass(IDS.len());
    let (running, _) = start().await;
    sandbox.until_count(IDS.len() as i64, "ledger").await;
    running.stop().await;
    sandbox.assert_stored_exactly(IDS.map(str::to_owned)).await;
}

/// Builds an inbox, and returns its warnings about restarts.
async fn warnings(source: impl Source) -> Vec<String> {
    let sandbox = Sqlite::fresh(3).await;
    let (log, _guard) = EventLog::of_thread();
    billing(&sandbox, source).build().await.unwrap();
    let log = log.text();
    let warnings = log.lines().filter(|line| line.contains("each restart"));
    warnings.map(str::to_owned).collect()
}

fn assert_warns(warnings: &[String], words: &[&str]) {
    assert_eq!(warnings.len(), 1, "{words:?}: {warnings:?}");
    for word in words.iter().chain(&["WARN", "100 or more", "alarm"]) {
        assert!(warnings[0].contains(word), "{word}: {warnings:?}");
    }
}

async fn sqs_queue(max_receive_count: u32) -> sqs::TestQueue {
    let dead = sqs::TestQueue::new(&[]).await;
    let redrive = json!({ "deadLetterTargetArn": dead.arn, "maxReceiveCount": max_receive_count });
    sqs::TestQueue::new(&[
        ("VisibilityTimeout", "4"),
        ("RedrivePolicy", &redrive.to_string()),
    ])
    .await
}

#[tokio::test]
async fn sqs_warns_of_a_max_receive_count_below_100() {
    for count in [5, 99] {
        let warnings = warnings(sqs_queue(count).await.source()).await;
        assert_warns(&warnings, &[&format!("`maxReceiveCount` is {count}")]);
    }
    for queue in [sqs_queue(100).await, sqs::TestQueue::new(&[]).await] {
        assert_eq!(warnings(queue.source()).await, [""; 0]);
    }
}

#[tokio::test]
async fn rabbitmq_warns_of_a_limit_below_100_at_which_a_quorum_queue_dead_letters() {
    let exchange = || {
        let name = AMQPValue::LongString("amq.fanout".into());
        ("x-dead-letter-exchange", name)
    };
    let limit = |limit| ("x-delivery-limit", AMQPValue::LongInt(limit));
    let source = async |kind, arguments: &[_]| {
        let queue = rabbitmq::TestQueue::on(&environment("AMQP_URL"), kind, arguments).await;
        queue.source()
    };
    let quorum = async |arguments: &[_]| source(QueueKind::Quorum, arguments).await;
    let unknown = quorum(&[exchange()]).await;
    let low = quorum(&[exchange(), limit(3)]).await;
    let high = quorum(&[exchange(), limit(100)]).await;
    for (source, words) in [
        (unknown.clone(), ["assumed to be 20", "policy"]),
        (unknown.clone().delivery_limit(99), ["is 99", "policy"]),
        (high.clone().delivery_limit(50), ["is 50", "policy"]),
        (low.clone(), ["is 3", "once it is empty"]),
        // A policy cannot raise the queue's own limit.
        (low.delivery_limit(100), ["is 3", "once it is empty"]),
    ] {
        assert_warns(&warnings(source).await, &words);
    }
    for source in [
        high,
        unknown.clone().delivery_limit(100),
        unknown.delivery_limit(u32::MAX),
        source(QueueKind::Classic, &[exchange()]).await,
        // The source republishes the messages of these.
        quorum(&[]).await,
        quorum(&[limit(7)]).await,
    ] {
        assert_eq!(warnings(source).await, [""; 0]);
    }
}

/// `tests/run` has RabbitMQ 3, and `tests/run --matrix newest` has RabbitMQ 4.
#[tokio::test]
async fn a_negative_delivery_limit_counts_as_zero_only_on_rabbitmq_3() {
    let overview = rabbitmq::management("GET", "/api/overview", "").await;
    let url = environment("AMQP_URL");
    let limit = || ("x-delivery-limit", AMQPValue::LongInt(-1));
    let exchange = AMQPValue::LongString("amq.fanout".into());
    let dead_lettering = [limit(), ("x-dead-letter-exchange", exchange)];
    let dead_lettering = rabbitmq::TestQueue::on(&url, QueueKind::Quorum, &dead_lettering).await;
    let dropping = rabbitmq::TestQueue::on(&url, QueueKind::Quorum, &[limit()]).await;
    // Saying that no policy sets a limit does not hide the queue's own.
    let unlimited = |queue: &rabbitmq::TestQueue| queue.source().delivery_limit(u32::MAX);
    let warnings = warnings(unlimited(&dead_lettering)).await;
    let sandbox = Sqlite::fresh(3).await;

    if overview.contains(r#""rabbitmq_version":"3."#) {
        assert_warns(&warnings, &["is 0", "negative", "once it is empty"]);
        for source in [dropping.source(), unlimited(&dropping)] {
            let refused = billing(&sandbox, source).build().await.unwrap_err();
            for word in ["after 0 redeliveries", "negative", "once it is empty"] {
                assert!(refused.to_string().contains(word), "{word}: {refused}");
            }
        }
    } else {
        assert_eq!(warnings, [""; 0]);
        dropping.publish(order("m-1")).await;
        let mut lost = dropping.source().open(NonZeroUsize::MIN).await.unwrap();
        lost.deliveries.next().await.unwrap().unwrap();
        drop(lost);
        let running = billing(&sandbox, dropping.source()).start().await;
        until_billed(&sandbox, "m-1").await;
        running.stop().await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_backlog_in_sqs_survives_restarts() {
    let queue = sqs_queue(100).await;
    queue.publish(&IDS.map(order)).await;
    survives_restarts(queue.source()).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_backlog_in_rabbitmq_survives_restarts() {
    // The usual test queue expires, which gets a warning.
    let queue = rabbitmq::TestQueue::attach(&environment("AMQP_URL"), unique("q")).await;
    let declaration = Declaration::new(QueueKind::Quorum).dead_letter_exchange("amq.fanout");
    let source = queue.source().declare(declaration.delivery_limit(100));
    drop(source.open(NonZeroUsize::MIN).await.unwrap());
    queue.until_consumed_by(0).await;
    for id in IDS {
        queue.publish(order(id)).await;
    }
    survives_restarts(source).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_backlog_in_nats_survives_restarts() {
    let ack_wait = nats::nanoseconds(Duration::from_secs(4));
    let stream = nats::TestStream::new(json!({ "ack_wait": ack_wait })).await;
    for id in IDS {
        stream.publish(order(id)).await;
    }
    survives_restarts(stream.source()).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_backlog_in_redis_survives_restarts() {
    let stream = redis::TestStream::new().await;
    stream.publish(&IDS).await;
    survives_restarts(stream.source()).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_backlog_in_kafka_survives_restarts() {
    let topic = kafka::TestTopic::new(1).await;
    for id in IDS {
        topic.publish(order(id)).await;
    }
    survives_restarts(topic.source()).await;
}
