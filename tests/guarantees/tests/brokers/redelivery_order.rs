//! A stored handler with an ordering key keeps the producer's order through a lost connection, or `build()` refuses
//! the key and names the settings that would keep it. If those cannot be read, it only warns.

use std::num::NonZeroUsize;
use std::time::Duration;

use inbox_guarantees::{
    BuilderExt as _, EventLog, OrderPlaced, Running, Sandbox, TestDatabase as _, bill, environment,
    eventually, nats, order, rabbitmq, redis, sqs, unique,
};
use inbox_runtime::__internal::Handler;
use inbox_runtime::adapter::Source;
use inbox_runtime::brokers::nats::Nats;
use inbox_runtime::brokers::rabbitmq::{QueueKind, RabbitMq};
use inbox_runtime::brokers::redis::Redis;
use inbox_runtime::brokers::webhooks::{HmacHeader, Webhook};
use inbox_runtime::{Envelope, HandlerError, MessageId, SourceConfig, State, Tx, inbox_handler};
use lapin::types::AMQPValue;
use serde_json::json;
use sqlx::{Postgres, Sqlite};

use super::support::Runs;

const SINGLE_ACTIVE: &str = "`x-single-active-consumer`";
const IDS: [&str; 3] = ["m-1", "m-2", "m-3"];
const WARNING: &str = "may not redeliver messages in order";

#[inbox_handler(consumer = "billing", mode = "stored", order_by = "payload:/account")]
async fn charge(
    order: OrderPlaced,
    tx: &mut Tx<Sqlite>,
    id: MessageId,
) -> Result<(), HandlerError> {
    bill!(Sqlite, order, id, tx);
    Ok(())
}

#[inbox_handler(consumer = "billing", order_by = "payload:/account")]
async fn charge_inline(
    order: OrderPlaced,
    tx: &mut Tx<Sqlite>,
    id: MessageId,
) -> Result<(), HandlerError> {
    charge(order, tx, id).await
}

/// Has an ordering key only if its source provides one.
#[inbox_handler(consumer = "billing")]
async fn charge_by_source(
    order: OrderPlaced,
    tx: &mut Tx<Sqlite>,
    id: MessageId,
) -> Result<(), HandlerError> {
    charge(order, tx, id).await
}

/// Returns the problems that `build()` reports, and its log.
async fn build(
    sandbox: &Sandbox<Sqlite>,
    source: SourceConfig,
    handler: impl Handler<Db = Sqlite>,
) -> (Vec<String>, String) {
    let (log, _guard) = EventLog::of_thread();
    let source = source.redelivery_window(Duration::from_hours(1));
    let builder = sandbox.builder().source("orders", source).register(handler);
    let error = Box::pin(builder.build()).await.err();
    let problems = error.map(|error| error.problems().to_vec());
    (problems.unwrap_or_default(), log.text())
}

async fn accepts(source: SourceConfig, handler: impl Handler<Db = Sqlite>) {
    accepts_on(&Sqlite::fresh(5).await, source, handler).await;
}

async fn accepts_on(
    sandbox: &Sandbox<Sqlite>,
    source: SourceConfig,
    handler: impl Handler<Db = Sqlite>,
) {
    let (problems, log) = build(sandbox, source, handler).await;
    assert_eq!(problems, [""; 0]);
    assert!(!log.contains(WARNING), "{log}");
}

/// Asserts that `build()` refuses this handler and names the `setting`, unless the source is unordered.
async fn refuses_handler<H: Handler<Db = Sqlite>>(
    source: &(impl Source + Clone),
    handler: fn() -> H,
    setting: &str,
) {
    let source = || SourceConfig::new(source.clone());
    let sandbox = Sqlite::fresh(5).await;
    let (problems, _) = build(&sandbox, source(), handler()).await;
    assert_eq!(problems.len(), 1, "{problems:?}");
    for part in [
        "does not redeliver messages in order",
        setting,
        "`SourceConfig::unordered()`",
    ] {
        assert!(problems[0].contains(part), "{part}: {problems:?}");
    }
    accepts_on(&sandbox, source().unordered(), handler()).await;
}

/// Asserts that `build()` refuses `order_by` in both modes, and accepts a handler without a key.
async fn refuses(source: impl Source + Clone, setting: &str) {
    refuses_handler(&source, charge::handler, setting).await;
    refuses_handler(&source, charge_inline::handler, setting).await;
    accepts(SourceConfig::new(source), charge_by_source::handler()).await;
}

async fn only_warns(source: impl Source + Clone, setting: &str) {
    let source = || SourceConfig::new(source.clone());
    for (problems, log) in [
        build(&Sqlite::fresh(5).await, source(), charge::handler()).await,
        build(&Sqlite::fresh(5).await, source(), charge_inline::handler()).await,
    ] {
        assert_eq!(problems, [""; 0]);
        assert!(log.contains(WARNING) && log.contains(setting), "{log}");
    }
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
    let setting = "`max_ack_pending` to 1, call `SourceConfig::prefetch(1)`";
    refuses(stream.source(), setting).await;
    let by_subject = stream.source().ordered_by_subject();
    refuses_handler(&by_subject, charge_by_source::handler, setting).await;

    let settings = json!({ "max_ack_pending": 1, "ack_wait": 2_000_000_000 });
    let stream = nats::TestStream::new(settings).await;
    for id in IDS {
        stream.publish(order(id)).await;
    }
    let by_subject = SourceConfig::new(stream.source().ordered_by_subject());
    accepts(by_subject.prefetch(1), charge_by_source::handler()).await;
    keeps_the_order(stream.source()).await;
}

#[tokio::test]
async fn rabbitmq_needs_a_single_active_consumer() {
    let queue = rabbitmq::TestQueue::new(QueueKind::Classic).await;
    refuses(queue.source(), SINGLE_ACTIVE).await;
    let by_routing_key = queue.source().ordered_by_routing_key();
    refuses_handler(&by_routing_key, charge_by_source::handler, SINGLE_ACTIVE).await;
    let missing = RabbitMq::new(environment("AMQP_URL")).queue(unique("missing"));
    let declaration = rabbitmq::TestQueue::declaration(QueueKind::Classic);
    refuses(missing.declare(declaration), SINGLE_ACTIVE).await;

    let single = [("x-single-active-consumer", AMQPValue::Boolean(true))];
    let queue =
        rabbitmq::TestQueue::on(&environment("AMQP_URL"), QueueKind::Classic, &single).await;
    for id in IDS {
        queue.publish(order(id)).await;
    }
    let by_routing_key = SourceConfig::new(queue.source().ordered_by_routing_key());
    accepts(by_routing_key, charge_by_source::handler()).await;
    keeps_the_order(queue.source()).await;
}

#[tokio::test]
async fn redis_keeps_the_order_without_a_consumer_name() {
    let stream = redis::TestStream::new().await;
    stream.publish(&IDS).await;
    keeps_the_order(Redis::new(&stream.url).stream(&stream.key, redis::GROUP)).await;
}

#[tokio::test]
async fn sqs_needs_a_fifo_queue() {
    refuses(sqs::TestQueue::new(&[]).await.source(), "FIFO queue").await;

    let fifo = sqs::TestQueue::new(&[("FifoQueue", "true")]).await;
    accepts(SourceConfig::new(fifo.source()), charge_inline::handler()).await;
}

#[tokio::test]
async fn a_webhook_must_be_unordered() {
    let scheme = HmacHeader::new("x-signature", "known to both ends, and to nobody else");
    refuses(Webhook::new("/orders", scheme), "source `orders`").await;
}

#[tokio::test]
async fn settings_that_cannot_be_read_are_not_refused() {
    let queue = rabbitmq::TestQueue::new(QueueKind::Classic).await;
    only_warns(queue.restricted_source("").await, SINGLE_ACTIVE).await;
    let missing = RabbitMq::new(environment("AMQP_URL")).queue(unique("missing"));
    only_warns(missing, SINGLE_ACTIVE).await;
    let missing = Nats::new(environment("NATS_URL")).consumer(unique("S"), nats::CONSUMER);
    only_warns(missing, "`max_ack_pending`").await;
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
    refuses(source.clone(), "`SourceConfig::prefetch(1)`").await;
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
