//! Which offsets the inbox commits on a real Kafka broker, and when.

use std::num::NonZeroUsize;
use std::ops::Range;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use inbox_core::adapter::{Publisher as _, Source as _};
use inbox_guarantees::child::{Consumer, Orders};
use inbox_guarantees::dispatch::Serve as _;
use inbox_guarantees::kafka::TestTopic;
use inbox_guarantees::recorded::{Record, Recorded};
use inbox_guarantees::round_trips::RoundTrips;
use inbox_guarantees::servers::OwnServer;
use inbox_guarantees::{
    BuilderExt as _, EventLog, OrderPlaced, Running, Sandbox, TestDatabase, bill, environment,
    eventually, order, unique,
};
use inbox_runtime::adapter::{Disposition, QueueDepth};
use inbox_runtime::admin::Filter;
use inbox_runtime::brokers::PublishError;
use inbox_runtime::brokers::kafka::{Kafka, KafkaSource};
use inbox_runtime::config::{InboxSettings, RetryPolicy};
use inbox_runtime::monitor::Condition;
use inbox_runtime::{
    Envelope, HandlerError, Inbox, InboxBuilder, MessageId, Place, SourceConfig, State, Tx,
    inbox_handler,
};
use rdkafka::Message as _;
use rdkafka::consumer::{Consumer as _, StreamConsumer};
use rdkafka::mocking::MockCluster;
use rdkafka::types::{RDKafkaApiKey, RDKafkaRespErr};
use sqlx::Postgres;
use sqlx::postgres::{PgConnectOptions, PgPoolOptions};

use super::support::{Runs, recorded};

const PROGRAM: &str = env!("CARGO_BIN_EXE_consumer");

/// Longer than any delay here, so that nothing is parked.
const NEVER_PARKED: Duration = Duration::from_secs(5 * 60);

/// Declares the redelivery window of the source `orders`.
fn window(time: &str) -> InboxSettings {
    let settings = serde_json::json!({ "sources": { "orders": { "redelivery_window": time } } });
    serde_json::from_value(settings).unwrap()
}

#[inbox_handler(consumer = "billing", on = "OrderPlaced", timeout = "3m")]
async fn charge(
    order: OrderPlaced,
    tx: &mut Tx<Postgres>,
    id: MessageId,
    State(runs): State<Runs>,
) -> Result<(), HandlerError> {
    runs.enter(id.as_str());
    // Blocks before locking the account's row, so that other messages can proceed.
    if id.as_str().starts_with("slow") {
        runs.wait().await;
    }
    if id.as_str().starts_with("tedious") {
        // The poll interval is six seconds, and checked twice a second.
        tokio::time::sleep(Duration::from_secs(9)).await;
    }
    bill!(Postgres, order, id, tx);
    Ok(())
}

fn consuming(
    sandbox: &Sandbox<Postgres>,
    runs: &Runs,
    source: KafkaSource,
) -> (InboxBuilder<Postgres>, Record) {
    let retry = RetryPolicy::default().max_delay_in_memory(NEVER_PARKED);
    recorded(sandbox.builder().retry(retry), runs, source)
}

fn inbox(
    sandbox: &Sandbox<Postgres>,
    runs: &Runs,
    source: KafkaSource,
) -> (InboxBuilder<Postgres>, Record) {
    let (inbox, record) = consuming(sandbox, runs, source);
    (inbox.serve(charge::handler()), record)
}

#[tokio::test(flavor = "multi_thread")]
async fn null_and_undecodable_records_are_dead_lettered_and_not_redelivered() {
    let sandbox = Postgres::fresh(5).await;
    let topic = TestTopic::new(1).await;
    let good = br#"{"account":"acc-1","amount":100}"#;
    let untyped = Envelope::new("").id("untyped");
    let records: [(&str, Option<&[u8]>); 5] = [
        ("m-0", Some(good)),
        ("null", None),
        ("bytes", Some(&[0xff, 0xfe, 0])),
        ("field", Some(br#"{"account":"acc-1"}"#)),
        ("m-4", Some(good)),
    ];
    for (id, payload) in records {
        topic.publish_to(0, &order(id), payload).await;
    }
    topic.publish_to(0, &untyped, Some(good)).await;

    let (builder, record) = inbox(&sandbox, &Runs::new(), topic.source());
    let running = builder.start().await;
    eventually("all six are acked", || async { record.acks().len() == 6 }).await;
    running.stop().await;
    assert_eq!(topic.committed().await, [6]);
    sandbox.assert_stored_once("m-0").await;
    sandbox.assert_stored_once("m-4").await;
    assert_eq!(sandbox.ledger_total().await, 2);
    assert_eq!(sandbox.dead_letters().await.len(), 4);
    for (id, payload) in &records[1..4] {
        let kept = format!("SELECT payload FROM inbox_dead_letters WHERE message_id = '{id}'");
        assert_eq!(
            Postgres::bytes(&sandbox.pool, &kept).await,
            [payload.unwrap_or_default()],
            "{id}"
        );
    }

    // After a restart, only new records are delivered.
    let (builder, record) = inbox(&sandbox, &Runs::new(), topic.source());
    let running = builder.start().await;
    topic.publish(order("m-6")).await;
    eventually("m-6 is acked", || async { record.acks().len() == 1 }).await;
    running.stop().await;
    assert_eq!(record.acks()[0].0, "m-6");
    assert_eq!(sandbox.ledger_total().await, 3);
    assert_eq!(topic.committed().await, [7]);
}

/// Gives each message its own transaction in every dispatch mode, so that a blocked message holds up no others.
///
/// Records with a key would otherwise share transactions, which roll back at a lock and enter the handler again.
fn one_by_one(
    sandbox: &Sandbox<Postgres>,
    runs: &Runs,
    source: KafkaSource,
) -> (InboxBuilder<Postgres>, Record) {
    let (inbox, record) = consuming(sandbox, runs, source);
    let inbox = inbox.prefetch(8);
    (inbox.register(charge::handler()), record)
}

/// Publishes a message `m-..` for each number.
async fn publish(topic: &TestTopic, numbers: Range<usize>) {
    for n in numbers {
        topic.publish(order(&format!("m-{n}"))).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn finished_records_are_not_committed_before_an_earlier_in_flight_record() {
    let sandbox = Postgres::fresh(8).await;
    let topic = TestTopic::new(1).await;
    let runs = Runs::new();
    for id in ["m-0", "slow-1", "m-2", "m-3"] {
        topic.publish(order(id)).await;
    }
    let (builder, record) = one_by_one(&sandbox, &runs, topic.source());
    let running = builder.concurrency(4).start().await;
    eventually("the others are acked", || async {
        record.acks().len() == 3
    })
    .await;
    eventually("the first one is committed", || async {
        topic.committed().await == [1]
    })
    .await;
    // If the process died now, the other records would be redelivered.
    tokio::time::sleep(Duration::from_millis(500)).await;
    assert_eq!(topic.committed().await, [1]);
    assert_eq!(sandbox.claims_total().await, 3);
    runs.pass(1);
    topic.until_committed().await;
    running.stop().await;
    assert_eq!(topic.committed().await, [4]);
    for id in ["m-0", "slow-1", "m-2", "m-3"] {
        sandbox.assert_stored_once(id).await;
        assert_eq!(runs.entries(id).len(), 1, "{id}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_zero_timeout_shutdown_commits_finished_records_and_the_rest_are_redelivered() {
    let sandbox = Postgres::fresh(8).await;
    let topic = TestTopic::new(1).await;
    let runs = Runs::new();
    for id in ["m-0", "slow-1", "m-2"] {
        topic.publish(order(id)).await;
    }
    let (builder, record) = one_by_one(&sandbox, &runs, topic.source());
    let builder = builder.concurrency(3).shutdown_timeout(Duration::ZERO);
    let running = builder.start().await;
    eventually("two are acked, one is in flight", || async {
        record.acks().len() == 2 && runs.entries("slow-1").len() == 1
    })
    .await;
    let stopped = running.stop().await;
    assert_eq!(stopped.aborted, 1);
    assert_eq!(topic.committed().await, [1]);
    assert_eq!(topic.members().await, Some(0), "the group is left");

    runs.pass(1);
    let (builder, record) = one_by_one(&sandbox, &runs, topic.source());
    let running = builder.start().await;
    topic.until_committed().await;
    running.stop().await;
    assert_eq!(record.deliveries("m-0"), 0);
    assert_eq!(record.deliveries("slow-1"), 1);
    assert_eq!(
        record.redelivered(),
        0,
        "a shutdown does not count as a crash"
    );
    for id in ["m-0", "slow-1", "m-2"] {
        sandbox.assert_stored_once(id).await;
    }
    assert_eq!(runs.entries("m-2").len(), 1, "a duplicate does not run");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_record_needs_no_extra_transaction_on_a_new_assignment() {
    let sandbox = Postgres::fresh(8).await;
    let topic = TestTopic::new(2).await;
    let direct: PgConnectOptions = sandbox.url.parse().unwrap();
    let server = format!("{}:{}", direct.get_host(), direct.get_port());
    let trips = RoundTrips::default();
    let tap = trips.tap(server.parse().unwrap()).await;
    let pool = PgPoolOptions::new()
        .max_connections(5)
        .connect_lazy_with(direct.port(tap.address().port()));
    // The first round reads a new topic. The second replaces the consumer, as a deploy would.
    for round in 0..2 {
        for n in 0..40 {
            let id = format!("m-{round}-{n}");
            topic.publish(order(&id).key(id.as_str())).await;
        }
        let (source, record) = Recorded::new(topic.source());
        let inbox = Inbox::builder(pool.clone())
            .source("orders", source)
            .serve(charge::handler())
            .state(Runs::new());
        let running = inbox.start().await;
        topic.until_committed().await;
        running.stop().await;
        let trips = trips.take();
        let counted = trips
            .iter()
            .filter(|trip| trip.says("starts = counted.starts + 1"))
            .count();
        assert_eq!(counted, 0, "starts that were counted, round {round}");
        assert!(trips.iter().any(|trip| trip.says("COMMIT")));
        assert_eq!(record.redelivered(), 0, "round {round}");
        assert_eq!(record.acks().len(), 40);
    }
    assert_eq!(sandbox.ledger_total().await, 80);
}

#[tokio::test(flavor = "multi_thread")]
async fn never_more_than_the_prefetch_is_delivered_and_unsettled() {
    let sandbox = Postgres::fresh(8).await;
    let topic = TestTopic::new(3).await;
    let runs = Runs::new();
    for n in 0..30 {
        topic
            .publish(order(&format!("slow-{n}")).key(format!("{n}")))
            .await;
    }
    let (builder, record) = one_by_one(&sandbox, &runs, topic.source());
    let running = builder.concurrency(3).prefetch(5).start().await;
    eventually("three are in flight", || async {
        runs.entered().len() == 3
    })
    .await;
    runs.pass(30);
    topic.until_committed().await;
    running.stop().await;
    assert!(
        record.max_outstanding() <= 5,
        "{}",
        record.max_outstanding()
    );
    assert_eq!(sandbox.ledger_total().await, 30);
}

/// A poll serves these events without returning them. While no broker is up, the client logs about 20 lines a second.
#[tokio::test(flavor = "multi_thread")]
async fn records_and_commits_do_not_wait_behind_log_lines_or_statistics() {
    for (setting, value) in [("debug", "all"), ("statistics.interval.ms", "1")] {
        let sandbox = Postgres::fresh(5).await;
        let topic = TestTopic::new(1).await;
        // Each empty fetch logs several lines.
        let source = topic.source().set("fetch.wait.max.ms", "5");
        let (builder, _) = inbox(&sandbox, &Runs::new(), source.set(setting, value));
        let running = builder.start().await;
        for n in 0..3 {
            publish(&topic, n..n + 1).await;
            sandbox.until_count(n as i64 + 1, "ledger").await;
            topic.until_committed().await;
        }
        running.stop().await;
        topic.until_members(0).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_handler_slower_than_the_poll_interval_keeps_its_partition() {
    let sandbox = Postgres::fresh(8).await;
    let topic = TestTopic::new(1).await;
    let runs = Runs::new();
    // With a prefetch of 1, the inbox takes nothing else while the handler runs.
    let source = || topic.source().set("max.poll.interval.ms", "6000");
    let (builder, record) = one_by_one(&sandbox, &runs, source());
    let one = builder.concurrency(1).prefetch(1).start().await;
    let (builder, other_record) = one_by_one(&sandbox, &runs, source());
    let other = builder.concurrency(1).prefetch(1).start().await;
    topic.until_members(2).await;
    topic.publish(order("tedious")).await;
    topic.publish(order("m-1").key("another")).await;
    topic.until_committed().await;
    assert_eq!(topic.members().await, Some(2));
    one.stop().await;
    other.stop().await;
    assert_eq!(runs.entries("tedious").len(), 1);
    assert_eq!(
        record.deliveries("tedious") + other_record.deliveries("tedious"),
        1
    );
    assert!(record.failed_settles().is_empty() && other_record.failed_settles().is_empty());
    sandbox.assert_stored_once("tedious").await;
    sandbox.assert_stored_once("m-1").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_revoked_partition_is_committed_first_and_nothing_is_redelivered() {
    for strategy in ["cooperative-sticky", "range"] {
        let sandbox = Postgres::fresh(8).await;
        let topic = TestTopic::new(2).await;
        let runs = Runs::new();
        let source = || {
            topic
                .source()
                .set("partition.assignment.strategy", strategy)
        };
        let payload: &[u8] = br#"{"account":"acc-1","amount":100}"#;
        for partition in 0..2 {
            for id in ["slow", "m"] {
                let id = format!("{id}-{partition}");
                topic
                    .publish_to(partition, &order(&id), Some(payload))
                    .await;
            }
        }
        let (builder, record) = one_by_one(&sandbox, &runs, source());
        let builder = builder.concurrency(4);
        let one = builder.start().await;
        eventually("all are in flight or done", || async {
            runs.entered().len() == 4 && record.acks().len() == 2
        })
        .await;
        assert_eq!(topic.committed().await, [0, 0], "{strategy}");

        let (builder, other_record) = one_by_one(&sandbox, &runs, source());
        let other = builder.start().await;
        eventually("the group is changing", || async {
            topic.members().await != Some(1)
        })
        .await;
        // The first member learns of the rebalance from a heartbeat (two per second), and then waits for its handlers.
        tokio::time::sleep(Duration::from_secs(2)).await;
        runs.pass(2);
        topic.until_committed().await;
        topic.until_members(2).await;
        // Both have a partition now.
        for partition in 0..2 {
            let id = format!("after-{partition}");
            topic
                .publish_to(partition, &order(&id), Some(payload))
                .await;
        }
        topic.until_committed().await;
        one.stop().await;
        other.stop().await;
        assert!(record.failed_settles().is_empty(), "{strategy}");
        assert_eq!(other_record.acks().len(), 1, "{strategy}");
        for id in ["slow-0", "m-0", "slow-1", "m-1", "after-0", "after-1"] {
            let deliveries = record.deliveries(id) + other_record.deliveries(id);
            assert_eq!(deliveries, 1, "{strategy}: {id}");
            sandbox.assert_stored_once(id).await;
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_handler_that_outlives_its_partition_commits_no_offset_and_its_message_is_a_duplicate() {
    let sandbox = Postgres::fresh(8).await;
    let topic = TestTopic::new(1).await;
    let runs = Runs::new();
    // The partition goes to the member whose name sorts first.
    let source = |name: &str| {
        topic
            .source()
            .set("client.id", name)
            .set("partition.assignment.strategy", "range")
            .revoke_timeout(Duration::from_millis(300))
    };
    for id in ["slow-0", "m-1"] {
        topic.publish(order(id)).await;
    }
    let (builder, record) = one_by_one(&sandbox, &runs, source("z"));
    let one = builder.concurrency(2).start().await;
    eventually("one is in flight, one is done", || async {
        runs.entries("slow-0").len() == 1 && record.acks().len() == 1
    })
    .await;
    let (builder, other_record) = one_by_one(&sandbox, &runs, source("a"));
    let other = builder.concurrency(2).start().await;
    eventually("the other one has it", || async {
        other_record.deliveries("slow-0") == 1
    })
    .await;
    eventually("m-1 is a duplicate there", || async {
        other_record.acks().iter().any(|(id, _)| id == "m-1")
    })
    .await;
    assert_eq!(topic.committed().await, [0]);
    runs.pass(1);
    eventually("the first one may not settle it", || async {
        record.failed_settles() == ["slow-0"]
    })
    .await;
    topic.until_committed().await;
    one.stop().await;
    other.stop().await;
    assert_eq!(runs.entries("slow-0").len(), 1);
    assert_eq!(runs.entries("m-1").len(), 1);
    sandbox.assert_stored_once("slow-0").await;
    sandbox.assert_stored_once("m-1").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_rewound_group_finds_only_duplicates() {
    let sandbox = Postgres::fresh(8).await;
    let topic = TestTopic::new(2).await;
    let large = vec![b' '; 900_000];
    for n in 0..40 {
        let id = format!("m-{n}");
        let mut message = order(&id).key(id.as_str());
        if n == 7 {
            message.payload = [&message.payload[..], &large].concat().into();
        }
        topic.publish(message).await;
    }
    for round in 0..2 {
        let (builder, record) = inbox(&sandbox, &Runs::new(), topic.source());
        let running = builder.prefetch(8).start().await;
        topic.until_committed().await;
        running.stop().await;
        assert_eq!(record.acks().len(), 40, "round {round}");
        assert_eq!(sandbox.ledger_total().await, 40, "round {round}");
        // The reset offsets have no metadata, so one prefetch of records per partition counts as redelivered.
        assert_eq!(record.redelivered(), 16 * round, "round {round}");
        topic.set_back().await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_deleted_and_recreated_topic_is_read_from_the_beginning() {
    let sandbox = Postgres::fresh(8).await;
    let topic = TestTopic::new(1).await;
    // By default, the client assumes for 30 seconds that a missing topic is still being created.
    let source = topic
        .source()
        .set("topic.metadata.propagation.max.ms", "3000");
    let (builder, record) = inbox(&sandbox, &Runs::new(), source);
    let running = builder.start().await;
    publish(&topic, 0..20).await;
    topic.until_committed().await;
    topic.delete().await;
    eventually("the deletion is detected", || async {
        record.opened().0 > 1
    })
    .await;
    topic.make(&[]).await;
    // A producer that saw the topic disappear rejects messages until it refreshes its metadata.
    let topic = TestTopic::attach(&topic.brokers, topic.name.clone(), 1);
    publish(&topic, 15..25).await;
    sandbox.until_count(25, "ledger").await;
    topic.until_committed().await;
    running.stop().await;
    assert_eq!(topic.committed().await, [10]);
    for n in 0..25 {
        sandbox.assert_stored_once(&format!("m-{n}")).await;
    }
}

/// The client continues at its old offset, which does not exist in the new topic.
#[tokio::test(flavor = "multi_thread")]
async fn a_topic_recreated_unnoticed_is_read_from_the_beginning() {
    let sandbox = Postgres::fresh(8).await;
    let topic = TestTopic::new(1).await;
    let (builder, _) = inbox(&sandbox, &Runs::new(), topic.source());
    let running = builder.start().await;
    publish(&topic, 0..20).await;
    topic.until_committed().await;
    topic.delete().await;
    topic.make(&[]).await;
    let topic = TestTopic::attach(&topic.brokers, topic.name.clone(), 1);
    publish(&topic, 20..30).await;
    topic.until_committed().await;
    running.stop().await;
    for n in 0..30 {
        sandbox.assert_stored_once(&format!("m-{n}")).await;
    }
}

/// Transaction markers and aborted records also use up offsets.
#[tokio::test(flavor = "multi_thread")]
async fn transaction_markers_and_aborted_records_do_not_count_as_lag() {
    let sandbox = Postgres::fresh(8).await;
    let topic = TestTopic::new(2).await;
    let (builder, record) = inbox(&sandbox, &Runs::new(), topic.source());
    let running = builder.start().await;
    for (partition, ids, is_aborted) in [
        (0, ["m-0", "m-1"], false),
        (0, ["not-2", "not-3"], true),
        (1, ["not-4", "not-5"], true),
    ] {
        topic
            .publish_together(partition, &ids.map(order), is_aborted)
            .await;
    }
    topic.until_committed().await;
    until_lag(&topic.source(), 0).await;
    running.stop().await;
    assert_eq!(record.acks().len(), 2);
    assert_eq!(sandbox.ledger_total().await, 2);
}

async fn until_lag(source: &KafkaSource, lag: u64) {
    eventually(&format!("a lag of {lag}"), || async {
        source.queue_depth().await.ok() == Some(QueueDepth::Unacknowledged(lag))
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_lag_covers_unassigned_partitions_but_not_deleted_records() {
    let topic = TestTopic::new(2).await;
    for partition in [0, 0, 0, 1, 1] {
        topic.publish_to(partition, &order("m-1"), None).await;
    }
    topic.trim().await;
    let source = topic.source();
    until_lag(&source, 3).await;
    topic.set(1, "").await;
    until_lag(&source, 2).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_header_name_that_is_not_utf8_does_not_stop_the_source() {
    let sandbox = Postgres::fresh(8).await;
    let topic = TestTopic::new(1).await;
    topic.publish(order("m-0")).await;
    let headers: [(&[u8], &[u8]); 3] = [
        (b"\xff", b"1"),
        (b"id", b"m-1"),
        (b"message-type", b"OrderPlaced"),
    ];
    let headers = headers.map(|(name, value)| (name.to_vec(), value.to_vec()));
    assert_eq!(
        topic
            .publish_raw(b"", -1, &headers, &order("m-1").payload)
            .await,
        0
    );
    topic.publish(order("m-2")).await;
    let (builder, _) = inbox(&sandbox, &Runs::new(), topic.source());
    let running = builder.start().await;
    topic.until_committed().await;
    running.stop().await;
    for id in ["m-0", "m-1", "m-2"] {
        sandbox.assert_stored_once(id).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_key_is_published_as_it_was_received() {
    let (from, to) = (TestTopic::new(1).await, TestTopic::new(1).await);
    let keys: [&[u8]; 4] = [
        &[0, 0, 0, 0, 9, 14],
        &[0xff],
        b"text",
        "\u{fffd}ff".as_bytes(),
    ];
    for key in keys {
        assert_eq!(from.publish_raw(key, 1, &[], b"{}").await, 0);
    }
    let mut assignment = from
        .source()
        .open(NonZeroUsize::MIN.saturating_add(7))
        .await
        .unwrap();
    for _ in keys {
        let received = assignment
            .deliveries
            .next()
            .await
            .unwrap()
            .unwrap()
            .envelope;
        to.publish(order("m").key(received.key.unwrap())).await;
    }

    let reader: StreamConsumer = rdkafka::ClientConfig::new()
        .set("bootstrap.servers", environment("KAFKA_BROKERS"))
        .set("group.id", unique("reader"))
        .create()
        .unwrap();
    let mut start = rdkafka::TopicPartitionList::new();
    start
        .add_partition_offset(&to.name, 0, rdkafka::Offset::Beginning)
        .unwrap();
    reader.assign(&start).unwrap();
    for key in keys {
        assert_eq!(reader.recv().await.unwrap().key(), Some(key));
    }
}

/// The broker compresses one record. A publisher compresses the other, which only pays off with its padding.
#[tokio::test(flavor = "multi_thread")]
async fn every_codec_is_read_and_written() {
    let sandbox = Postgres::fresh(8).await;
    let brokers = environment("KAFKA_BROKERS");
    for codec in ["gzip", "snappy", "lz4", "zstd"] {
        // The broker applies this limit to the compressed size.
        let settings = [("compression.type", codec), ("max.message.bytes", "10000")];
        let topic = TestTopic::on(&brokers, 1, &settings).await;
        topic.publish(order(codec)).await;
        let (publisher, id) = (
            topic.publisher.clone().set("compression.type", codec),
            format!("own-{codec}"),
        );
        let padded = order(&id).header("padding", "x".repeat(50_000));
        publisher.publish(&topic.name, &padded).await.unwrap();

        let (builder, _) = inbox(&sandbox, &Runs::new(), topic.source());
        let running = builder.start().await;
        topic.until_committed().await;
        running.stop().await;
        sandbox.assert_stored_once(codec).await;
        sandbox.assert_stored_once(&id).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn partitions_that_are_added_while_it_runs_are_read_from_their_beginning() {
    let sandbox = Postgres::fresh(8).await;
    let topic = TestTopic::new(1).await;
    let source = topic
        .source()
        .set("topic.metadata.refresh.interval.ms", "300");
    let (builder, _) = inbox(&sandbox, &Runs::new(), source);
    let running = builder.start().await;
    topic.publish(order("m-0")).await;
    topic.until_committed().await;
    let topic = topic.widened(3).await;
    for partition in 0..3 {
        let message = order(&format!("added-{partition}"));
        topic
            .publish_to(partition, &message, Some(&message.payload))
            .await;
    }
    topic.until_committed().await;
    running.stop().await;
    assert_eq!(sandbox.ledger_total().await, 4);
}

/// Covers offsets that an operator or another program committed for the group.
#[tokio::test(flavor = "multi_thread")]
async fn the_group_resumes_from_externally_committed_offsets() {
    let sandbox = Postgres::fresh(8).await;
    let topic = TestTopic::new(1).await;
    let mut published = 0;
    for (offset, metadata, delivered, in_doubt) in [
        (0, "", 10, 8),
        // Skips five records.
        (15, "inbox: started below 12", 5, 0),
        (3, "inbox: started below 25", 27, 22),
        // This offset is out of range, so the topic is read from the beginning.
        (1_000, "inbox: started below 1010", 40, 8),
        (45, "another program's \u{1f980}", 5, 5),
    ] {
        for _ in 0..10 {
            topic.publish(order(&format!("m-{published}"))).await;
            published += 1;
        }
        topic.set(offset, metadata).await;
        let (builder, record) = inbox(&sandbox, &Runs::new(), topic.source());
        let running = builder.prefetch(8).start().await;
        eventually("all is committed", || async {
            topic.committed().await == [published]
        })
        .await;
        running.stop().await;
        let found = (record.acks().len(), record.redelivered());
        assert_eq!(found, (delivered, in_doubt), "{offset} {metadata}");
    }
    // The five records that the last case skips are never processed.
    assert_eq!(sandbox.ledger_total().await, published - 5);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_commit_that_the_broker_rejects_is_sent_again() {
    let cluster = MockCluster::new(1).unwrap();
    let name = unique("topic");
    cluster.create_topic(&name, 1, 1).unwrap();
    let topic = TestTopic::attach(&cluster.bootstrap_servers(), name, 1);
    cluster.request_errors(
        RDKafkaApiKey::OffsetCommit,
        &[
            RDKafkaRespErr::RD_KAFKA_RESP_ERR_REBALANCE_IN_PROGRESS,
            RDKafkaRespErr::RD_KAFKA_RESP_ERR_REBALANCE_IN_PROGRESS,
        ],
    );
    let sandbox = Postgres::fresh(8).await;
    let runs = Runs::new();
    topic.publish(order("m-0")).await;
    // The mock broker cannot report the topic's settings.
    let source = topic
        .source()
        .max_payload(1_000_000)
        .set("partition.assignment.strategy", "range");
    let (builder, record) = inbox(&sandbox, &runs, source);
    let running = builder.settings(window("60s")).start().await;
    topic.until_committed().await;
    running.stop().await;
    assert_eq!(record.deliveries("m-0"), 1);
    sandbox.assert_stored_once("m-0").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn records_with_the_same_key_are_processed_in_their_order_and_others_do_not_wait() {
    let sandbox = Postgres::fresh(8).await;
    let topic = TestTopic::new(2).await;
    let runs = Runs::new();
    topic.publish(order("slow-a").key("a")).await;
    for n in 0..10 {
        topic.publish(order(&format!("a-{n}")).key("a")).await;
        topic.publish(order(&format!("b-{n}")).key("b")).await;
        topic.publish(order(&format!("c-{n}")).key("c")).await;
    }
    let (builder, record) = one_by_one(&sandbox, &runs, topic.source());
    let running = builder.concurrency(4).prefetch(40).start().await;
    eventually("b and c are done", || async { record.acks().len() == 20 }).await;
    assert!(!runs.entered().iter().any(|id| id.starts_with("a-")));
    runs.pass(1);
    topic.until_committed().await;
    running.stop().await;
    let entered = runs.entered();
    for key in ["a", "b", "c"] {
        let of_key: Vec<_> = entered
            .iter()
            .filter(|id| id.starts_with(&format!("{key}-")))
            .collect();
        let in_order: Vec<_> = (0..10).map(|n| format!("{key}-{n}")).collect();
        assert_eq!(of_key, in_order.iter().collect::<Vec<_>>());
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_partition_can_keep_the_order_of_all_its_records() {
    let sandbox = Postgres::fresh(8).await;
    let topic = TestTopic::new(2).await;
    let runs = Runs::new();
    let payload: &[u8] = br#"{"account":"acc-1","amount":100}"#;
    for n in 0..20 {
        let id = format!("m-{n}");
        topic
            .publish_to(n % 2, &order(&id).key(id.as_str()), Some(payload))
            .await;
    }
    let (builder, _) = one_by_one(&sandbox, &runs, topic.source().ordered_by_partition());
    let running = builder.concurrency(4).prefetch(40).start().await;
    topic.until_committed().await;
    running.stop().await;
    let entered = runs.entered();
    for partition in 0..2 {
        let expected: Vec<_> = (0..20)
            .filter(|n| n % 2 == partition)
            .map(|n| format!("m-{n}"))
            .collect();
        let found: Vec<_> = entered.iter().filter(|id| expected.contains(id)).collect();
        assert_eq!(found, expected.iter().collect::<Vec<_>>());
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_nacked_record_is_redelivered_before_later_offsets_are_committed() {
    let topic = TestTopic::new(1).await;
    publish(&topic, 0..3).await;
    let prefetch = NonZeroUsize::new(3).unwrap();
    let mut assignment = topic.source().open(prefetch).await.unwrap();
    let mut tokens = Vec::new();
    for _ in 0..3 {
        tokens.push(assignment.deliveries.next().await.unwrap().unwrap().token);
    }
    let nack = Disposition::Nack { delay: None };
    let dispositions = [Disposition::Ack, nack, Disposition::Ack];
    let answers = assignment
        .settle
        .settle(tokens.into_iter().zip(dispositions).collect())
        .await;
    assert!(answers.iter().all(Result::is_ok), "{answers:?}");
    let again = assignment.deliveries.next().await.unwrap().unwrap();
    assert_eq!(again.envelope.id.as_deref(), Some("m-1"));
    assert!(again.redelivered);
    eventually("the first one is committed", || async {
        topic.committed().await == [1]
    })
    .await;
    topic.publish(order("m-3")).await;
    let new = assignment.deliveries.next().await.unwrap().unwrap();
    assert_eq!(
        new.envelope.id.as_deref(),
        Some("m-3"),
        "nothing else is redelivered"
    );
    let dispositions = vec![
        (again.token, Disposition::Ack),
        (new.token, Disposition::Ack),
    ];
    assignment.settle.settle(dispositions).await;
    assignment.deliveries.stop().await;
    assert_eq!(topic.committed().await, [4]);
    assert!(assignment.settle.is_gone());
}

#[tokio::test(flavor = "multi_thread")]
async fn a_retention_shorter_than_the_topics_is_rejected_with_both_values() {
    let sandbox = Postgres::fresh(8).await;
    let day = Duration::from_secs(24 * 60 * 60);
    let kept = (30 * day).as_millis().to_string();
    let brokers = environment("KAFKA_BROKERS");
    // A record is kept until its whole segment has expired.
    let segment = day.as_millis().to_string();
    let settings = [("retention.ms", kept.as_str()), ("segment.ms", &segment)];
    let topic = TestTopic::on(&brokers, 1, &settings).await;
    let (builder, _) = inbox(&sandbox, &Runs::new(), topic.source());
    let error = builder.build().await.unwrap_err().to_string();
    assert!(
        error.contains("31 days (`retention.ms + segment.ms`)"),
        "{error}"
    );
    let (builder, _) = inbox(&sandbox, &Runs::new(), topic.source());
    builder.retention(32 * day).build().await.unwrap();
    let (builder, _) = inbox(&sandbox, &Runs::new(), topic.source());
    builder.settings(window("7d")).build().await.unwrap();
    let compacted = TestTopic::on(&brokers, 1, &[("cleanup.policy", "compact")]).await;
    let (builder, _) = inbox(&sandbox, &Runs::new(), compacted.source());
    let error = builder.build().await.unwrap_err().to_string();
    assert!(error.contains("forever"), "{error}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_source_that_cannot_be_opened_is_reported_with_a_fix() {
    let brokers = environment("KAFKA_BROKERS");
    let topic = TestTopic::new(1).await;
    for (source, says) in [
        (
            Kafka::new(&brokers).topic("no-such-topic").group("g"),
            "there is no topic `no-such-topic`",
        ),
        (
            Kafka::new("127.0.0.1:1").topic(&topic.name).group("g"),
            "`127.0.0.1:1` does not respond",
        ),
    ] {
        assert!(source.problems().is_empty());
        let error = source
            .open(NonZeroUsize::MIN)
            .await
            .unwrap_err()
            .to_string();
        assert!(error.contains(says), "{error}");
    }
    let sandbox = Postgres::fresh(8).await;
    let source = topic.source().set("enable.auto.commit", "true");
    let (builder, _) = inbox(&sandbox, &Runs::new(), source);
    let error = builder.build().await.unwrap_err().to_string();
    assert!(error.contains("enable.auto.commit"), "{error}");
}

#[tokio::test]
async fn a_missing_topic_is_logged_once_however_often_the_source_is_opened() {
    let ((log, _guard), sandbox) = (EventLog::of_thread(), Postgres::fresh(8).await);
    let kafka = Kafka::new(environment("KAFKA_BROKERS"));
    let source = kafka.topic("no-such-topic").group("g");
    let running = inbox(&sandbox, &Runs::new(), source).0.start().await;
    eventually("three tries", || async {
        let sources = running.monitor().health().sources;
        matches!(sources[0].1, Condition::Down { failures: 3.., .. })
    })
    .await;
    let text = log.text();
    running.stop().await;
    let advice = "there is no topic `no-such-topic`";
    assert_eq!(text.matches(advice).count(), 1, "{text}");
}

#[tokio::test(flavor = "multi_thread")]
async fn published_records_arrive_and_publish_failures_are_reported() {
    let topic = TestTopic::on(
        &environment("KAFKA_BROKERS"),
        1,
        &[("max.message.bytes", "2000")],
    )
    .await;
    let publisher = Kafka::new(&topic.brokers).publisher();
    let sent = order("m-0")
        .key("acc-1")
        .content_type("application/json")
        .correlation_id("c-1")
        .header("traceparent", "00-1");
    publisher.publish(&topic.name, &sent).await.unwrap();
    let event = Envelope::new("{}")
        .header("ce_source", "/shop")
        .header("ce_id", "e-1")
        .header("ce_type", "OrderPlaced");
    publisher.publish(&topic.name, &event).await.unwrap();
    let large = Envelope::new(vec![b'x'; 10_000]);
    let error = publisher.publish(&topic.name, &large).await.unwrap_err();
    assert!(matches!(error, PublishError::Invalid { .. }), "{error:?}");
    let error = publisher.publish("no-such-topic", &sent).await.unwrap_err();
    assert!(
        matches!(error, PublishError::Unroutable { .. }),
        "{error:?}"
    );

    let source = topic.source();
    let mut assignment = source.open(NonZeroUsize::MIN).await.unwrap();
    let first = assignment.deliveries.next().await.unwrap().unwrap();
    let got = &first.envelope;
    assert_eq!(got.payload, sent.payload);
    assert_eq!(
        (
            &got.id,
            &got.message_type,
            &got.content_type,
            &got.correlation_id,
            &got.key
        ),
        (
            &sent.id,
            &sent.message_type,
            &sent.content_type,
            &sent.correlation_id,
            &sent.key
        )
    );
    assert_eq!(got.headers.get("traceparent"), Some(&b"00-1"[..]));
    assert!(got.published_at.is_some());
    assignment
        .settle
        .settle(vec![(first.token, Disposition::Ack)])
        .await;
    let event = assignment
        .deliveries
        .next()
        .await
        .unwrap()
        .unwrap()
        .envelope;
    assert_eq!(event.type_name().as_deref(), Some("OrderPlaced"));
    let id = event.identify(&source.id_places(), None, None);
    assert_eq!(id.unwrap().as_str(), "5:/shop:e-1");
}

mod slow {
    use super::*;

    /// The backlog is larger than the unsettled and the buffered bytes together, so both partitions are paused.
    #[tokio::test(flavor = "multi_thread")]
    async fn large_records_are_limited_by_bytes_and_each_arrives_once_in_order() {
        const SIZE: usize = 900_000;
        const EACH: usize = 75;
        let topic = TestTopic::new(2).await;
        let payload = vec![0; SIZE];
        for n in 0..EACH {
            for partition in 0..2 {
                let message = order(&n.to_string()).key(partition.to_string());
                topic.publish_to(partition, &message, Some(&payload)).await;
            }
        }
        let prefetch = NonZeroUsize::new(1_000).unwrap();
        let mut assignment = topic.source().open(prefetch).await.unwrap();
        let (mut received, mut acks) = ([0_usize; 2], Vec::new());
        for _ in 0..2 * EACH {
            let next = tokio::time::timeout(Duration::from_mins(1), assignment.deliveries.next());
            let delivery = next.await.expect("not resumed").unwrap().unwrap();
            let partition: usize = delivery.envelope.key.unwrap().parse().unwrap();
            assert_eq!(delivery.envelope.id, Some(received[partition].to_string()));
            received[partition] += 1;
            acks.push((delivery.token, Disposition::Ack));
            if acks.len() * SIZE >= 64 << 20 {
                let next =
                    tokio::time::timeout(Duration::from_secs(1), assignment.deliveries.next());
                assert!(next.await.is_err(), "more than 64 MiB are unsettled");
                assignment.settle.settle(std::mem::take(&mut acks)).await;
            }
        }
        topic.until_committed().await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_database_outage_commits_no_offsets_and_each_record_is_later_processed_once() {
        let server = OwnServer::start("postgres");
        let (admin, app) = (server.url("POSTGRES_ADMIN_URL"), server.url("POSTGRES_URL"));
        let sandbox = Sandbox::on_server(&admin, &app, 5).await;
        let topic = TestTopic::new(2).await;
        // Without offsets, the source would need the database to check its start.
        topic.set_back().await;
        let (builder, record) = inbox(&sandbox, &Runs::new(), topic.source());
        let built = builder.concurrency(2).prefetch(10).build().await.unwrap();
        tokio::task::block_in_place(|| server.stop());
        for n in 0..10 {
            let payload: &[u8] = br#"{"account":"acc-1","amount":100}"#;
            topic
                .publish_to(n % 2, &order(&format!("m-{n}")), Some(payload))
                .await;
        }
        let running = Running::start(built);
        eventually("all are taken", || async {
            (0..10).all(|n| record.deliveries(&format!("m-{n}")) == 1)
        })
        .await;
        tokio::time::sleep(Duration::from_secs(4)).await;
        assert_eq!(topic.committed().await, [0, 0]);
        assert!(record.acks().is_empty());
        assert_eq!(record.nacks(), 0);

        tokio::task::block_in_place(|| server.again());
        topic.until_committed().await;
        running.stop().await;
        for n in 0..10 {
            let id = format!("m-{n}");
            sandbox.assert_stored_once(&id).await;
            assert_eq!(sandbox.attempts(&id).await, 0, "{id}");
        }
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_record_that_kills_its_process_becomes_a_dead_letter_and_its_neighbors_do_not() {
        const INNOCENTS: i64 = 40;
        let sandbox = Postgres::fresh(8).await;
        let topic = TestTopic::new(1).await;
        let orders = Orders {
            database: sandbox.url.clone(),
            kafka: Some(topic.brokers.clone()),
            queue: topic.name.clone(),
            killer: Some("killer".to_owned()),
            under_load: true,
            ..Orders::default()
        };
        for n in 0..INNOCENTS {
            if n == INNOCENTS / 2 {
                topic.publish(order("killer").key("killer")).await;
            }
            let id = format!("m-{n}");
            topic.publish(order(&id).key(id.as_str())).await;
        }
        let mut kills = 0;
        let last = loop {
            let mut consumer = Consumer::start(PROGRAM, &orders);
            eventually("the process dies or dead-letters it", || {
                let (is_dead, sandbox) = (consumer.is_dead(), &sandbox);
                async move { is_dead || !sandbox.dead_letters().await.is_empty() }
            })
            .await;
            if !consumer.is_dead() {
                break consumer;
            }
            kills += 1;
            assert!(kills < 10, "the message keeps crashing processes");
        };
        // The first delivery is not counted; max_attempts is 5.
        assert!((5..=7).contains(&kills), "{kills} kills");
        topic.until_committed().await;
        last.stop().await;
        assert_eq!(sandbox.dead_letters().await, ["attempts_exhausted"]);
        assert_eq!(sandbox.ledger_total().await, INNOCENTS);
        for n in 0..INNOCENTS {
            sandbox.assert_stored_once(&format!("m-{n}")).await;
        }
        let counted = "SELECT count(*) FROM inbox_attempts WHERE message_id <> 'killer'";
        assert_eq!(sandbox.number(counted).await, 0);
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_member_presumed_dead_commits_nothing_when_it_resumes() {
        let sandbox = Postgres::fresh(8).await;
        let topic = TestTopic::new(1).await;
        let orders = Orders {
            database: sandbox.url.clone(),
            kafka: Some(topic.brokers.clone()),
            queue: topic.name.clone(),
            ..Orders::default()
        };
        topic.publish(order("m-0")).await;
        // Suspends the process after the database commit, but before the ack.
        let waiting = Orders {
            wait_at: Some(inbox_guarantees::child::number(
                inbox_runtime::testing::FailPoint::BeforeAck,
            )),
            ..orders.clone()
        };
        let mut sleeper = Consumer::start(PROGRAM, &waiting);
        sleeper.until("step 6 m-0").await;
        sleeper.pause();
        let other = Consumer::start(PROGRAM, &orders);
        topic.until_committed().await;
        publish(&topic, 1..50).await;
        topic.until_committed().await;
        sleeper.resume();
        sleeper.go().await;
        topic.until_members(2).await;
        topic.publish(order("m-50")).await;
        topic.until_committed().await;
        assert_eq!(topic.committed().await, [51]);
        sleeper.stop().await;
        other.stop().await;
        assert_eq!(topic.committed().await, [51], "nothing is nacked");
        for n in 0..=50 {
            sandbox.assert_stored_once(&format!("m-{n}")).await;
        }
    }

    /// Members join, leave, die and hang while records arrive. Three in ten records are sent twice.
    #[tokio::test(flavor = "multi_thread")]
    async fn each_message_takes_effect_once_while_members_join_leave_and_die_under_load() {
        let sandbox = Postgres::fresh(8).await;
        let topic = TestTopic::new(4).await;
        let is_over = AtomicBool::new(false);
        let orders = Orders {
            database: sandbox.url.clone(),
            kafka: Some(topic.brokers.clone()),
            queue: topic.name.clone(),
            under_load: true,
            ..Orders::default()
        };
        let publishing = async {
            let mut messages = 0;
            while !is_over.load(Ordering::Relaxed) {
                let (n, id) = (messages, format!("m-{messages}"));
                messages += 1;
                let copies = if n % 10 < 3 { 2 } else { 1 };
                for copy in 0..copies {
                    // A copy may be in another partition.
                    let key = format!("{}", n + copy);
                    topic.publish(order(&id).key(key)).await;
                }
                tokio::time::sleep(Duration::from_millis(10)).await;
            }
            messages
        };
        let changing = async {
            let mut members = vec![Consumer::start(PROGRAM, &orders)];
            for change in 0..6 {
                let mut new = Consumer::start(PROGRAM, &orders);
                new.until_many("step 1", 5).await;
                members.push(new);
                let old = members.remove(0);
                match change % 3 {
                    0 => drop(old.kill().await),
                    1 => drop(old.stop().await),
                    _ => {
                        // Longer than the session timeout.
                        old.pause();
                        tokio::time::sleep(Duration::from_secs(8)).await;
                        old.resume();
                        members.push(old);
                    }
                }
            }
            is_over.store(true, Ordering::Relaxed);
            members
        };
        let (members, messages) = tokio::join!(changing, publishing);
        topic.until_committed().await;
        for member in members {
            member.stop().await;
        }
        assert_eq!(topic.committed().await, topic.ends().await);
        assert_eq!(sandbox.balance("acc-1").await, 100 * i64::from(messages));
        let billed = "SELECT count(DISTINCT msg_id) FROM ledger";
        assert_eq!(sandbox.number(billed).await, i64::from(messages));
        assert_eq!(sandbox.claims_total().await, i64::from(messages));
        assert_eq!(sandbox.ledger_total().await, i64::from(messages));
        assert_eq!(sandbox.dead_letters().await, [""; 0]);
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_broker_that_keeps_no_metadata_loses_no_message() {
        let server =
            OwnServer::start_with("kafka", "KAFKA_EXTRA_CONF", "offset.metadata.max.bytes=20");
        let sandbox = Postgres::fresh(8).await;
        let topic = TestTopic::on(&server.url("KAFKA_BROKERS"), 1, &[]).await;
        topic.publish(order("m-0")).await;
        let (builder, record) = inbox(&sandbox, &Runs::new(), topic.source());
        let running = builder.start().await;
        eventually("it is acked", || async { record.acks().len() == 1 }).await;
        topic.until_committed().await;
        running.stop().await;
        sandbox.assert_stored_once("m-0").await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn equal_records_without_an_id_take_effect_once_each_from_the_second_start() {
    let (sandbox, topic) = (Postgres::fresh(10).await, TestTopic::new(1).await);
    let builder = |source: SourceConfig| {
        Inbox::builder(sandbox.pool.clone())
            .source("orders", source.redelivery_window(Duration::from_hours(1)))
            .register(charge::handler())
            .state(Runs::new())
            .fast_polls()
    };
    let record = Envelope::new(order("").payload).header("x-event", "OrderPlaced");
    let running = builder(SourceConfig::new(topic.source())).start().await;
    for _ in 0..3 {
        topic.publish_to(0, &record, Some(&record.payload)).await;
    }
    sandbox.until_count(3, "inbox_dead_letters").await;
    running.stop().await;

    let located = SourceConfig::new(topic.source()).message_type(Place::header("x-event"));
    let located = located.id(Place::BrokerId);
    let running = builder(located.clone()).start().await;
    let (admin, all) = (sandbox.admin().await, Filter::new().all_consumers());
    admin.dead_letters().replay_all(&all, drop).await.unwrap();
    sandbox.until_count(3, "ledger").await;
    // A member that stops while it is joining stays in the group, whose offsets can then not be reset.
    topic.until_members(1).await;
    running.stop().await;

    topic.set_back().await;
    let _running = builder(located).start().await;
    topic.until_committed().await;
    assert_eq!(sandbox.balance("acc-1").await, 300);
}
