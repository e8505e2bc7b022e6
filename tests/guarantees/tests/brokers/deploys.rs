//! On every broker, a rollback loses no message. On every log, a position must fit the claims.

use std::time::{Duration, SystemTime};

use inbox_guarantees::alerts::{AlertsExt as _, until_raised};
use inbox_guarantees::subscribers::{ids, numbered, ordered, subscriber};
use inbox_guarantees::{
    BuilderExt as _, Running, Sandbox, TestDatabase, eventually, kafka, nats, rabbitmq, redis, sqs,
};
use inbox_runtime::adapter::Source;
use inbox_runtime::brokers::Publisher as _;
use inbox_runtime::brokers::kafka::Kafka;
use inbox_runtime::brokers::nats::ConsumerDeclaration;
use inbox_runtime::brokers::redis::Redis;
use inbox_runtime::config::Durability;
use inbox_runtime::monitor::AlertKind;
use inbox_runtime::{Envelope, InboxBuilder, SourceConfig};
use serde_json::json;
use sqlx::{MySql, Postgres, Sqlite};

use super::support::until_reported;

const DAY: Duration = Duration::from_hours(24);

/// A queue of any broker.
trait Queue {
    fn source(&self) -> SourceConfig;
    async fn publish(&self, message: Envelope);

    async fn publish_all(&self, numbers: std::ops::Range<usize>) {
        for number in numbers {
            self.publish(numbered(number, "Placed")).await;
        }
    }
}

/// A queue whose group can be moved.
trait Log: Queue {
    /// Makes the message with this number the next one. The log has only the numbered messages, from 0.
    async fn move_to(&self, number: usize);

    /// Returns the same source under a group that does not exist yet.
    fn renamed(&self) -> SourceConfig;
}

fn config(source: impl Source) -> SourceConfig {
    SourceConfig::new(source).redelivery_window(DAY)
}

impl Queue for kafka::TestTopic {
    fn source(&self) -> SourceConfig {
        config(self.source())
    }

    async fn publish(&self, message: Envelope) {
        self.publish(message).await;
    }
}

impl Log for kafka::TestTopic {
    async fn move_to(&self, number: usize) {
        // A group that has never committed does not exist yet.
        if self.committed().await != [0] {
            self.until_members(0).await;
        }
        self.set(number.try_into().unwrap(), "").await;
    }

    fn renamed(&self) -> SourceConfig {
        config(self.source().group(inbox_guarantees::unique("group")))
    }
}

impl Queue for redis::TestStream {
    fn source(&self) -> SourceConfig {
        config(self.source())
    }

    async fn publish(&self, message: Envelope) {
        Redis::new(&self.url)
            .publisher()
            .publish(&self.key, &message)
            .await
            .unwrap();
    }
}

impl Log for redis::TestStream {
    async fn move_to(&self, number: usize) {
        let entries: Vec<(String, ::redis::Value)> = self.ask("XRANGE $key - +").await;
        let last = number.checked_sub(1).map_or("0", |it| &entries[it].0);
        self.run(&format!("XGROUP SETID $key $group {last}")).await;
    }

    fn renamed(&self) -> SourceConfig {
        config(Redis::new(&self.url).stream(&self.key, "renamed"))
    }
}

impl Queue for nats::TestStream {
    fn source(&self) -> SourceConfig {
        config(self.source())
    }

    async fn publish(&self, message: Envelope) {
        self.publish(message).await;
    }
}

impl Log for nats::TestStream {
    async fn move_to(&self, number: usize) {
        self.delete_consumer().await;
        self.make_consumer(
            json!({ "deliver_policy": "by_start_sequence", "opt_start_seq": number + 1 }),
        )
        .await;
    }

    fn renamed(&self) -> SourceConfig {
        let server = inbox_runtime::brokers::nats::Nats::new(&self.url);
        config(
            server
                .consumer(&self.name, "renamed")
                .declare(ConsumerDeclaration::new()),
        )
    }
}

impl Queue for rabbitmq::TestQueue {
    fn source(&self) -> SourceConfig {
        config(self.source())
    }

    async fn publish(&self, message: Envelope) {
        self.publish(message).await;
    }
}

impl Queue for sqs::TestQueue {
    fn source(&self) -> SourceConfig {
        config(self.source())
    }

    async fn publish(&self, message: Envelope) {
        self.publish(&[message]).await;
    }
}

fn billing<Db: TestDatabase>(sandbox: &Sandbox<Db>, source: SourceConfig) -> InboxBuilder<Db> {
    sandbox.build_with(source, [subscriber("billing", &[])])
}

/// Waits until a consumer has run exactly these messages, in any order.
async fn until_run<Db: TestDatabase>(
    sandbox: &Sandbox<Db>,
    consumer: &str,
    numbers: impl IntoIterator<Item = usize>,
) {
    let mut expected = ids(numbers);
    eventually("the messages have run", || async {
        sandbox.run_by(consumer).await.len() >= expected.len()
    })
    .await;
    let mut run = sandbox.run_by(consumer).await;
    run.sort();
    expected.sort();
    assert_eq!(run, expected);
}

async fn a_rollback_loses_nothing(queue: impl Queue) {
    let sandbox = Sqlite::fresh(4).await;
    let both = [subscriber("audit", &[]), subscriber("mail", &[])];
    sandbox.deploy(queue.source(), both).await.stop().await;
    queue.publish_all(0..10).await;
    let old = sandbox.deploy(queue.source(), [both[0]]).await;
    until_run(&sandbox, "audit", 0..10).await;
    sandbox
        .until_count(10, "inbox_messages WHERE consumer_name = 'mail'")
        .await;
    old.stop().await;
    let new = sandbox.deploy(queue.source(), both).await;
    until_run(&sandbox, "mail", 0..10).await;
    new.stop().await;
}

/// Runs messages 0 to 19, and restores a backup that was taken after the first ten, while the service ran.
async fn restored<Db: TestDatabase>(log: &impl Log) -> Sandbox<Db> {
    const TABLES: [&str; 2] = ["inbox_processed_messages", "inbox_positions"];
    let sandbox = Db::fresh(4).await;
    log.publish_all(0..10).await;
    let running = billing(&sandbox, log.source()).start().await;
    until_run(&sandbox, "billing", 0..10).await;
    for table in TABLES {
        sandbox
            .run(&format!(
                "CREATE TABLE old_{table} AS SELECT * FROM {table}"
            ))
            .await;
    }
    log.publish_all(10..20).await;
    until_run(&sandbox, "billing", 0..20).await;
    running.stop().await;

    // The broker is ahead of the recorded position now too, but the claims are there.
    let restarted = billing(&sandbox, log.source()).start().await;
    restarted.until_ready().await;
    restarted.stop().await;
    for table in TABLES {
        sandbox
            .run(&format!(
                "DELETE FROM {table}; INSERT INTO {table} SELECT * FROM old_{table}"
            ))
            .await;
    }
    sandbox.run("DELETE FROM ledger WHERE msg_id NOT IN (SELECT message_id FROM inbox_processed_messages)").await;
    sandbox
}

async fn closed<Db: TestDatabase>(builder: InboxBuilder<Db>, why: &str) -> Running {
    let running = builder.start().await;
    until_reported(&running.monitor(), &[why, "`inbox accept-position orders`"]).await;
    assert!(!running.monitor().health().is_ready());
    running
}

async fn a_restore_closes_the_source_until_it_is_rewound<Db: TestDatabase>(log: impl Log) {
    let sandbox = restored::<Db>(&log).await;
    log.publish_all(20..21).await;
    closed(
        billing(&sandbox, log.source()),
        "the database lacks messages",
    )
    .await
    .stop()
    .await;
    until_run(&sandbox, "billing", 0..10).await;
    log.move_to(0).await;
    let running = billing(&sandbox, log.source()).start().await;
    until_run(&sandbox, "billing", 0..21).await;
    running.stop().await;
}

async fn a_loss_can_be_accepted(log: impl Log) {
    let sandbox = restored::<Sqlite>(&log).await;
    log.publish_all(20..21).await;
    let running = closed(
        billing(&sandbox, log.source()),
        "the database lacks messages",
    )
    .await;
    let admin = sandbox.admin().await;
    assert!(admin.accept_position("order").await.is_err());
    admin.accept_position("orders").await.unwrap();
    until_run(&sandbox, "billing", (0..10).chain([20])).await;
    running.stop().await;
}

async fn a_reset_does_not_run_the_messages_of_earlier_code(log: impl Log) {
    let sandbox = Sqlite::fresh(4).await;
    log.publish_all(0..12).await;
    log.move_to(10).await;
    let running = billing(&sandbox, log.source()).start().await;
    until_run(&sandbox, "billing", 10..12).await;
    running.stop().await;

    closed(billing(&sandbox, log.renamed()), "before the first message")
        .await
        .stop()
        .await;
    log.move_to(0).await;
    let running = closed(billing(&sandbox, log.source()), "before the first message").await;
    until_run(&sandbox, "billing", 10..12).await;
    sandbox
        .admin()
        .await
        .accept_position("orders")
        .await
        .unwrap();
    until_run(&sandbox, "billing", 0..12).await;
    running.stop().await;
}

macro_rules! on_each_log {
    ($($name:ident: $log:expr, $database:ty;)*) => {$(
        mod $name {
            use super::*;

            #[tokio::test(flavor = "multi_thread")]
            async fn a_rollback_loses_nothing() {
                super::a_rollback_loses_nothing($log.await).await;
            }

            #[tokio::test(flavor = "multi_thread")]
            async fn a_restore_closes_the_source_until_it_is_rewound() {
                super::a_restore_closes_the_source_until_it_is_rewound::<$database>($log.await).await;
            }

            #[tokio::test(flavor = "multi_thread")]
            async fn a_loss_can_be_accepted() {
                super::a_loss_can_be_accepted($log.await).await;
            }

            #[tokio::test(flavor = "multi_thread")]
            async fn a_reset_does_not_run_the_messages_of_earlier_code() {
                super::a_reset_does_not_run_the_messages_of_earlier_code($log.await).await;
            }
        }
    )*};
}

on_each_log! {
    on_kafka: kafka::TestTopic::new(1), Postgres;
    on_redis: redis::TestStream::new(), MySql;
    on_nats: nats::TestStream::new(json!({})), Sqlite;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_rollback_loses_nothing_on_rabbitmq() {
    a_rollback_loses_nothing(
        rabbitmq::TestQueue::new(inbox_runtime::brokers::rabbitmq::QueueKind::Classic).await,
    )
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_rollback_loses_nothing_on_sqs() {
    a_rollback_loses_nothing(sqs::TestQueue::new(&[]).await).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn kafka_is_covered_by_topic() {
    let (sandbox, orders, refunds) = (
        Sqlite::fresh(4).await,
        kafka::TestTopic::new(1).await,
        kafka::TestTopic::new(1).await,
    );
    let cluster = Kafka::new(inbox_guarantees::environment("KAFKA_BROKERS"));
    let source = |topics: &[&String]| config(cluster.topics(topics.to_vec()).group(&orders.name));
    let both = [subscriber("audit", &[]), subscriber("mail", &[])];
    sandbox
        .deploy(source(&[&orders.name]), both)
        .await
        .stop()
        .await;
    orders.publish_all(0..1).await;
    refunds.publish_all(1..2).await;
    let other = sandbox
        .deploy(source(&[&orders.name, &refunds.name]), [both[0]])
        .await;
    until_run(&sandbox, "audit", 0..2).await;
    sandbox.until_count(1, "inbox_messages").await;
    other.stop().await;
    assert_eq!(
        sandbox.texts("SELECT message_id FROM inbox_messages").await,
        ids([0])
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn an_accepted_risk_of_failovers_only_raises_the_alert() {
    let log = redis::TestStream::new().await;
    let sandbox = restored::<Postgres>(&log).await;
    log.publish_all(20..21).await;
    let running = billing(&sandbox, Queue::source(&log))
        .durability(Durability::primary())
        .start()
        .await;
    until_run(&sandbox, "billing", (0..10).chain([20])).await;
    until_raised(&running.monitor(), AlertKind::MessagesMissed).await;
    assert!(
        running
            .monitor()
            .health()
            .alerts
            .text()
            .contains("XGROUP SETID")
    );
    running.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_consumer_from_before_the_records_has_no_first_position() {
    let (sandbox, log) = (Sqlite::fresh(4).await, redis::TestStream::new().await);
    log.publish_all(0..2).await;
    log.move_to(1).await;
    for expected in [1..2, 1..2, 0..2] {
        let running = billing(&sandbox, Queue::source(&log)).start().await;
        running.until_ready().await;
        until_run(&sandbox, "billing", expected).await;
        running.stop().await;
        match sandbox
            .count("inbox_positions WHERE record LIKE '%\"first\":null%'")
            .await
        {
            0 => sandbox.run("DELETE FROM inbox_positions").await,
            _ => log.move_to(0).await,
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_redis_group_that_is_reset_while_it_is_read_closes_too() {
    let (sandbox, log) = (Sqlite::fresh(4).await, redis::TestStream::new().await);
    log.publish_all(0..3).await;
    log.move_to(2).await;
    let running = billing(&sandbox, Queue::source(&log)).start().await;
    until_run(&sandbox, "billing", 2..3).await;
    log.move_to(0).await;
    until_reported(&running.monitor(), &["before the first message"]).await;
    log.move_to(2).await;
    log.publish_all(3..4).await;
    until_run(&sandbox, "billing", 2..4).await;
    running.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_kafka_backfill_arrives() {
    let brokers = inbox_guarantees::environment("KAFKA_BROKERS");
    let (sandbox, topic) = (
        Sqlite::fresh(4).await,
        kafka::TestTopic::on(&brokers, 2, &[("retention.ms", "-1")]).await,
    );
    let running = billing(&sandbox, Queue::source(&topic)).start().await;
    running.until_ready().await;
    for number in 0..10 {
        let mut message = numbered(number, "Placed").key(number.to_string());
        message.published_at = Some(SystemTime::now() - 30 * DAY);
        topic
            .publisher
            .publish(&topic.name, &message)
            .await
            .unwrap();
    }
    until_run(&sandbox, "billing", 0..10).await;
    running.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn one_process_at_a_time_reads_an_ordered_redis_stream() {
    let (sandbox, stream) = (Postgres::fresh(4).await, redis::TestStream::new().await);
    let proxy = inbox_guarantees::proxy::FaultProxy::to(stream.server()).await;
    let handlers = [ordered("billing", &[])];
    let replica = async |source| {
        let running = sandbox
            .build_with(config(source), handlers)
            .prefetch(4)
            .start()
            .await;
        running.until_ready().await;
        running
    };
    let dying = replica(
        stream
            .source_at(proxy.address())
            .lease(Duration::from_secs(1)),
    )
    .await;
    stream.publish_all(0..1).await;
    sandbox.until_run_by("billing", &ids(0..1)).await;
    // One has the reader's name, and one has its own.
    let source = stream.source().lease(Duration::from_secs(1));
    let mut others = vec![
        replica(source.clone()).await,
        replica(source.consumer_name("other")).await,
    ];

    let mut gate = sandbox.pool.begin().await.unwrap();
    sqlx::raw_sql("LOCK ledger IN EXCLUSIVE MODE")
        .execute(&mut *gate)
        .await
        .unwrap();
    stream.publish_all(1..30).await;
    eventually("entries are pending", || async {
        stream.pending().await.len() == 4
    })
    .await;
    proxy.refuse();
    gate.rollback().await.unwrap();
    sandbox.until_run_by("billing", &ids(0..30)).await;
    dying.stop().await;

    let standby = replica(stream.source()).await;
    tokio::join!(stream.publish_all(30..90), async {
        while let Some(running) = others.pop() {
            running.stop().await;
        }
    });
    sandbox.until_run_by("billing", &ids(0..90)).await;
    standby.stop().await;
    let readers: Vec<Vec<::redis::Value>> = stream.ask("XINFO CONSUMERS $key $group").await;
    assert!(
        !format!("{readers:?}").contains("inbox:reader:"),
        "a stop leaves no turn to expire"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn a_restore_is_found_behind_ignored_messages() {
    let log = redis::TestStream::new().await;
    let sandbox = restored::<Sqlite>(&log).await;
    for number in 20..40 {
        Queue::publish(&log, numbered(number, "Other")).await;
    }
    log.move_to(40).await;
    sandbox.run("DELETE FROM inbox_builds").await;
    let source = Queue::source(&log).ignore_unknown_types();
    let builder = sandbox.build_with(source, [subscriber("billing", &["Placed"])]);
    closed(builder, "the database lacks messages")
        .await
        .stop()
        .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_build_that_keeps_ordered_messages_takes_its_turn_at_a_redis_stream() {
    let (sandbox, stream) = (Postgres::fresh(4).await, redis::TestStream::new().await);
    let (audit, mail) = (subscriber("audit", &[]), ordered("mail", &[]));
    let new = sandbox.deploy(Queue::source(&stream), [audit, mail]).await;
    let old = sandbox
        .deploy(config(stream.source().consumer_name("old")), [audit])
        .await;
    stream.publish_all(0..60).await;
    sandbox.until_run_by("mail", &ids(0..60)).await;
    assert_eq!(
        sandbox.count("inbox_messages").await,
        0,
        "two processes have read the stream"
    );
    old.stop().await;
    new.stop().await;
}
