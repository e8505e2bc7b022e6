//! RabbitMQ queues that would lose messages because of their kind or their delivery limit.

use std::future::poll_fn;
use std::num::NonZeroUsize;
use std::task::Poll;
use std::time::Duration;

use inbox_core::adapter::{Assignment, Delivery, Source as _};
use inbox_guarantees::rabbitmq::TestQueue;
use inbox_guarantees::{
    BuilderExt as _, EventLog, TestDatabase, environment, eventually, order, unique,
};
use inbox_runtime::adapter::Disposition;
use inbox_runtime::brokers::rabbitmq::{ExchangeKind, QueueKind, RabbitMqSource};
use inbox_runtime::{Place, SourceConfig};
use lapin::BasicProperties;
use lapin::options::{BasicRejectOptions, QueueDeclareOptions};
use lapin::types::{AMQPValue, FieldTable};
use sqlx::Sqlite;

use super::support::{billing, until_billed};

/// More than RabbitMQ 4 allows by default.
const REDELIVERIES: usize = 25;

fn text(text: &str) -> AMQPValue {
    AMQPValue::LongString(text.into())
}

fn table(entries: &[(&str, AMQPValue)]) -> FieldTable {
    let mut table = FieldTable::default();
    for (name, value) in entries {
        table.insert((*name).into(), value.clone());
    }
    table
}

async fn made(name: String, auto_delete: bool, arguments: &[(&str, AMQPValue)]) -> TestQueue {
    let queue = TestQueue::attach(&environment("AMQP_URL"), name).await;
    let options = QueueDeclareOptions {
        durable: true,
        auto_delete,
        ..Default::default()
    };
    queue
        .channel
        .queue_declare(queue.name.as_str().into(), options, table(arguments))
        .await
        .unwrap();
    queue
}

async fn next(assignment: &mut Assignment) -> Delivery {
    let next = tokio::time::timeout(Duration::from_secs(60), assignment.deliveries.next());
    next.await.expect("the message is gone").unwrap().unwrap()
}

async fn nack(source: &RabbitMqSource, times: usize) {
    let mut assignment = source.open(NonZeroUsize::MIN).await.unwrap();
    for _ in 0..times {
        let disposition = (
            next(&mut assignment).await.token,
            Disposition::Nack { delay: None },
        );
        assignment.settle.settle(vec![disposition]).await;
    }
}

async fn assert_billed_once(queue: &TestQueue, source: RabbitMqSource) {
    let sandbox = Sqlite::fresh(3).await;
    let running = billing(&sandbox, source).start().await;
    until_billed(&sandbox, "m-1").await;
    running.stop().await;
    assert_eq!(queue.left().await, 0);
}

#[tokio::test(flavor = "multi_thread")]
async fn an_existing_queue_that_would_lose_messages_is_rejected_and_left_as_it_is() {
    let sandbox = Sqlite::fresh(3).await;
    let stream = made(unique("q"), false, &[("x-queue-type", text("stream"))]).await;
    let fleeting = made(unique("q"), true, &[]).await;
    fleeting.publish(order("m-1")).await;
    let limited = [
        ("x-queue-type", text("quorum")),
        ("x-single-active-consumer", AMQPValue::Boolean(true)),
        ("x-overflow", text("reject-publish")),
        ("x-delivery-limit", AMQPValue::LongInt(1)),
    ];
    let limited = made(unique("q"), false, &limited).await;
    for (source, says) in [
        (stream.source(), "is a stream"),
        (stream.source().declare(QueueKind::Quorum), "is a stream"),
        (stream.restricted_source("").await, "is a stream"),
        (fleeting.source(), "`auto_delete`"),
        (limited.source(), "after 1 redeliveries"),
    ] {
        let refused = billing(&sandbox, source).build().await.expect_err(says);
        assert!(
            matches!(refused.problems(), [one] if one.contains(says)),
            "{refused}"
        );
    }
    assert_eq!(fleeting.left().await, 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_producer_can_declare_the_queue_that_the_source_has_made() {
    let queue = TestQueue::attach(&environment("AMQP_URL"), unique("q")).await;
    let source = queue.source().declare(QueueKind::Quorum);
    drop(source.open(NonZeroUsize::MIN).await.unwrap());
    let same = made(
        queue.name.clone(),
        false,
        &[("x-queue-type", text("quorum"))],
    )
    .await;
    same.publish(order("m-1")).await;
    assert_billed_once(&queue, source).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn prefetched_messages_survive_a_process_that_always_crashes_on_its_first_message() {
    let queue = TestQueue::new(QueueKind::Quorum).await;
    let mut ids = Vec::from_iter((0..16).map(|n| format!("m-{n}")));
    for id in &ids {
        queue.publish(order(id)).await;
    }
    let source = queue.source();
    for _ in 0..REDELIVERIES {
        next(&mut source.open(NonZeroUsize::new(100).unwrap()).await.unwrap()).await;
    }
    let mut assignment = source.open(NonZeroUsize::new(100).unwrap()).await.unwrap();
    while !ids.is_empty() {
        let arrived = next(&mut assignment).await.envelope.id.unwrap();
        ids.retain(|id| *id != arrived);
    }
}

/// Shutdown drops this future. A leaked consumer would withhold its prefetched messages from all others.
#[tokio::test(flavor = "multi_thread")]
async fn an_opening_that_is_dropped_at_any_await_leaves_no_consumer() {
    let queue = TestQueue::new(QueueKind::Classic).await;
    let source = queue.source();
    for mut awaits in 0.. {
        let mut opening = source.open(NonZeroUsize::MIN);
        let opened = poll_fn(|cx| match opening.as_mut().poll(cx) {
            Poll::Pending if awaits > 0 => {
                awaits -= 1;
                Poll::Pending
            }
            polled => Poll::Ready(polled),
        });
        if let Poll::Ready(assignment) = opened.await {
            assignment.unwrap();
            break;
        }
    }
    queue.until_consumed_by(0).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_queue_can_be_made_without_a_delivery_limit() {
    let queue = TestQueue::attach(&environment("AMQP_URL"), unique("q")).await;
    let source = queue
        .source()
        .declare(TestQueue::declaration(QueueKind::Quorum).unlimited_deliveries());
    drop(source.open(NonZeroUsize::MIN).await.unwrap());
    queue.until_consumed_by(0).await;
    queue.publish(order("m-1")).await;
    for _ in 0..REDELIVERIES {
        eventually("the message is there", || async {
            let got = queue
                .channel
                .basic_get(queue.name.as_str().into(), Default::default());
            let Some(got) = got.await.unwrap() else {
                return false;
            };
            got.delivery
                .acker
                .reject(BasicRejectOptions { requeue: true })
                .await
                .is_ok()
        })
        .await;
    }
    assert_billed_once(&queue, source).await;
}

/// The guide promises this. Without a delivery limit, the server requeues messages at the end.
#[tokio::test(flavor = "multi_thread")]
async fn messages_nacked_at_shutdown_stay_first_in_a_queue_with_a_delivery_limit() {
    let limit = [("x-delivery-limit", AMQPValue::LongInt(i32::MAX))];
    let queue = TestQueue::on(&environment("AMQP_URL"), QueueKind::Quorum, &limit).await;
    for id in ["m-1", "m-2"] {
        queue.publish(order(id)).await;
    }
    let source = queue.source().delivery_limit(u32::MAX);
    for _ in 0..REDELIVERIES {
        let mut assignment = source.open(NonZeroUsize::MIN).await.unwrap();
        let first = next(&mut assignment).await;
        assert_eq!(first.envelope.id.as_deref(), Some("m-1"));
        assignment.deliveries.stop().await;
        let disposition = (first.token, Disposition::Nack { delay: None });
        assignment.settle.settle(vec![disposition]).await;
        eventually("it is back", || async { queue.seen().await.ready == 2 }).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn nacks_do_not_use_up_the_delivery_limit_of_an_existing_queue() {
    let kind = ("x-queue-type", text("quorum"));
    // This name is so long that the server truncates its error messages.
    let plain = made(unique(&"q".repeat(180)), false, std::slice::from_ref(&kind)).await;
    let limited = made(
        unique("q"),
        false,
        &[kind, ("x-delivery-limit", AMQPValue::LongInt(7))],
    )
    .await;
    for (source, queue) in [
        (plain.source().declare(QueueKind::Quorum), plain),
        (limited.source(), limited),
    ] {
        queue.publish(order("m-1")).await;
        nack(&source, REDELIVERIES).await;
        assert_billed_once(&queue, source).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_message_outlives_any_number_of_connections_and_stays_the_same() {
    let queue = TestQueue::new(QueueKind::Quorum).await;
    let other = TestQueue::new(QueueKind::Classic).await;
    let copies = AMQPValue::FieldArray(vec![text(&queue.name), text(&other.name)].into());
    let properties = BasicProperties::default()
        .with_message_id("m-1".into())
        .with_type("OrderPlaced".into())
        .with_user_id("guest".into())
        .with_headers(table(&[("CC", copies), ("tenant", text("eu"))]));
    let payload = order("m-1").payload;
    queue
        .channel
        .basic_publish(
            "".into(),
            "acc-1".into(),
            Default::default(),
            &payload,
            properties,
        )
        .await
        .unwrap();
    let source = queue.restricted_source("^amq.default$").await;
    for earlier in 0..REDELIVERIES {
        let delivery = next(&mut source.open(NonZeroUsize::MIN).await.unwrap()).await;
        assert_eq!(delivery.redelivered, earlier > 0);
        assert!(delivery.earlier_deliveries < Some(10));
        let envelope = delivery.envelope;
        assert_eq!(envelope.key.as_deref(), Some("acc-1"));
        assert_eq!(envelope.message_type.as_deref(), Some("OrderPlaced"));
        assert_eq!(envelope.headers.get_str("tenant"), Some("eu"));
    }
    assert_billed_once(&queue, source).await;
    assert_eq!(other.left().await, 1);
}

#[tokio::test]
async fn a_queue_that_cannot_be_checked_gets_one_warning() {
    let (log, _guard) = EventLog::of_thread();
    let queue = TestQueue::new(QueueKind::Quorum).await;
    let sandbox = Sqlite::fresh(3).await;
    for (source, warnings) in [(queue.source(), 0), (queue.restricted_source("").await, 1)] {
        billing(&sandbox, source).build().await.unwrap();
        let log = log.text();
        assert_eq!(log.matches("`configure`").count(), warnings, "{log}");
    }
}

#[tokio::test]
async fn a_message_that_cannot_be_copied_is_delivered_with_a_warning() {
    let (log, _guard) = EventLog::of_thread();
    let queue = TestQueue::new(QueueKind::Quorum).await;
    let source = queue.restricted_source("").await;
    queue.publish(order("m-1")).await;
    nack(&source, 12).await;
    let log = log.text();
    assert!(
        log.lines()
            .any(|line| line.contains("ERROR") && line.contains("`amq.default`")),
        "{log}"
    );
    assert_billed_once(&queue, source).await;
}

#[tokio::test]
async fn conflicting_declarations_and_a_broker_id_fail_the_build_together() {
    let (sandbox, queue) = (
        Sqlite::fresh(4).await,
        TestQueue::new(QueueKind::Classic).await,
    );
    let (exchange, missing) = (unique("exchange"), unique("exchange"));
    let of_kind = |kind| TestQueue::declaration(kind).exchange(&missing, ExchangeKind::Topic);
    // Unlike the source's own, this exchange is not durable.
    let options = lapin::options::ExchangeDeclareOptions::default();
    let declaring = queue.channel.exchange_declare(
        exchange.as_str().into(),
        lapin::ExchangeKind::Fanout,
        options,
        FieldTable::default(),
    );
    declaring.await.unwrap();
    let fitting = queue.source().declare(of_kind(QueueKind::Classic));
    billing(&sandbox, fitting).build().await.unwrap();

    let conflicting = of_kind(QueueKind::Quorum).exchange(&exchange, ExchangeKind::Topic);
    let source = SourceConfig::new(queue.source().declare(conflicting)).id(Place::BrokerId);
    let refused = billing(&sandbox, source).build().await.unwrap_err();
    assert_eq!(refused.problems().len(), 3, "{refused}");
    for (problem, says) in refused
        .problems()
        .iter()
        .zip(["`broker_id`", "x-queue-type", &exchange])
    {
        assert!(problem.contains(says), "{refused}");
    }
}
