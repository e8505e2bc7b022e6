//! A source without a position does not start at messages whose claims may be gone.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use inbox_guarantees::kafka::TestTopic;
use inbox_guarantees::redis::TestStream;
use inbox_guarantees::{
    BuilderExt as _, OrderPlaced, Sandbox, TestDatabase, bill, environment, order,
};
use inbox_runtime::adapter::Source;
use inbox_runtime::brokers::Publisher as _;
use inbox_runtime::{HandlerError, InboxBuilder, MessageId, SourceConfig, Tx, inbox_handler};
use sqlx::Sqlite;

use super::support::{billing, until_billed, until_reported};

const DAY: Duration = Duration::from_hours(24);

fn long_ago() -> SystemTime {
    SystemTime::now() - 59 * DAY
}

/// Returns a topic that keeps its records forever, and has an old one and a new one.
async fn old_topic() -> TestTopic {
    let topic = TestTopic::on(&environment("KAFKA_BROKERS"), 1, &[("retention.ms", "-1")]).await;
    publish_old(&topic).await;
    topic.publish(order("new")).await;
    topic
}

async fn publish_old(topic: &TestTopic) {
    let mut old = order("old");
    old.published_at = Some(long_ago());
    topic.publisher.publish(&topic.name, &old).await.unwrap();
}

/// Returns a stream without a group, with an old entry and a new one.
async fn old_stream() -> TestStream {
    let stream = TestStream::new().await;
    let time = long_ago().duration_since(UNIX_EPOCH).unwrap().as_millis();
    let payload = String::from_utf8(order("old").payload.to_vec()).unwrap();
    let add = format!("XADD $key {time} message-id old created-at {time} payload {payload}");
    stream.run(&add).await;
    stream.run("XGROUP DESTROY $key $group").await;
    stream.publish(&["new"]).await;
    stream
}

fn with_window(source: impl Source) -> SourceConfig {
    SourceConfig::new(source).redelivery_window(DAY)
}

/// Starts an inbox, checks that it runs nothing and names the remedy, and stops it.
async fn assert_closed(sandbox: &Sandbox<Sqlite>, inbox: InboxBuilder<Sqlite>, words: &[&str]) {
    let (before, running) = (sandbox.ledger().await, inbox.start().await);
    until_reported(&running.monitor(), words).await;
    assert_ne!(running.monitor().health().alerts, []);
    running.stop().await;
    assert_eq!(sandbox.ledger().await, before);
}

async fn purge_claims(sandbox: &Sandbox<Sqlite>) {
    let time = Sqlite::in_seconds(-50 * 24 * 60 * 60);
    sandbox
        .run(&format!(
            "UPDATE inbox_processed_messages SET received_at = {time}"
        ))
        .await;
    let all = inbox_runtime::admin::Filter::new().all_consumers();
    sandbox.admin().await.purge(&all, drop).await.unwrap();
    assert_eq!(sandbox.claims_total().await, 0);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_kafka_group_without_a_valid_offset_waits_until_somebody_sets_one() {
    let (topic, sandbox) = (old_topic().await, Sqlite::fresh(3).await);
    let source = || topic.source().set("auto.offset.reset", "earliest");
    let inbox = || billing(&sandbox, with_window(source()));
    let command = format!("--topic {}:0 --reset-offsets", topic.name);
    assert_closed(&sandbox, inbox(), &[&command, "whole_history"]).await;
    topic.set(1000, "").await;
    assert_closed(&sandbox, inbox(), &[&command]).await;

    topic.set(1, "").await;
    let running = inbox().start().await;
    until_billed(&sandbox, "new").await;
    running.stop().await;
    assert_eq!(sandbox.ledger().await, ["new"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_kafka_topic_that_is_restored_under_a_running_source_is_not_rerun() {
    let (topic, sandbox) = (old_topic().await, Sqlite::fresh(3).await);
    topic.set(1, "").await;
    let running = billing(&sandbox, with_window(topic.source())).start().await;
    topic.publish(order("newer")).await;
    topic.until_committed().await;
    topic.delete().await;
    topic.make(&[("retention.ms", "-1")]).await;
    let restored = TestTopic::attach(&topic.brokers, topic.name.clone(), 1);
    publish_old(&restored).await;
    until_reported(&running.monitor(), &["--reset-offsets"]).await;
    running.stop().await;
    assert_eq!(sandbox.ledger_rows("old").await, 0);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_redis_group_that_somebody_creates_at_the_start_is_consent() {
    let (stream, sandbox) = (old_stream().await, Sqlite::fresh(3).await);
    let running = billing(&sandbox, stream.source()).start().await;
    // The purge would overtake a position in the command before somebody pastes it.
    let command = format!("`XGROUP CREATE {} billing START`", stream.key);
    until_reported(&running.monitor(), &[&command]).await;
    assert_eq!(sandbox.ledger_total().await, 0);
    stream.run("XGROUP CREATE $key $group 0").await;
    until_billed(&sandbox, "old").await;
    running.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_whole_history_is_read_only_until_a_claim_has_been_purged() {
    let (stream, sandbox) = (old_stream().await, Sqlite::fresh(3).await);
    let inbox = || billing(&sandbox, SourceConfig::new(stream.source()).whole_history());
    let running = inbox().start().await;
    sandbox.until_count(2, "ledger").await;
    running.stop().await;

    purge_claims(&sandbox).await;
    stream.run("XGROUP DESTROY $key $group").await;
    assert_closed(&sandbox, inbox(), &["no longer applies"]).await;
}

/// Bills the old and the new message, and purges their claims.
async fn purged_after(source: impl Source) -> Sandbox<Sqlite> {
    let sandbox = Sqlite::fresh(3).await;
    let running = billing(&sandbox, with_window(source).whole_history())
        .start()
        .await;
    sandbox.until_count(2, "ledger").await;
    running.stop().await;
    purge_claims(&sandbox).await;
    sandbox
}

#[tokio::test(flavor = "multi_thread")]
async fn a_longer_retention_does_not_rerun_redis_entries_whose_claims_were_purged() {
    let stream = old_stream().await;
    let sandbox = purged_after(stream.source()).await;
    stream.run("XGROUP DESTROY $key $group").await;
    let inbox = billing(&sandbox, stream.source()).retention(90 * DAY);
    assert_closed(&sandbox, inbox, &["XGROUP CREATE", "have been purged"]).await;
}

#[inbox_handler(consumer = "billing", created_at = "header:created-at")]
async fn timed(order: OrderPlaced, tx: &mut Tx<Sqlite>, id: MessageId) -> Result<(), HandlerError> {
    bill!(Sqlite, order, id, tx);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_source_whose_handlers_know_the_creation_time_starts_anywhere() {
    let (stream, sandbox) = (old_stream().await, Sqlite::fresh(3).await);
    let inbox = sandbox.builder().source("orders", stream.source());
    let running = inbox.register(timed::handler()).start().await;
    until_billed(&sandbox, "old").await;
    running.stop().await;
}
