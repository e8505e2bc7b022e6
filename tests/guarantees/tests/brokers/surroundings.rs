//! Other sources, other group members, server-generated records, and a long backlog at the broker.

use std::num::NonZeroUsize;
use std::time::Duration;

use futures_util::future::join_all;
use inbox_core::adapter::Source;
use inbox_guarantees::kafka::TestTopic;
use inbox_guarantees::nats::{TestStream, nanoseconds};
use inbox_guarantees::{BuilderExt as _, TestDatabase, environment, eventually, order};
use inbox_runtime::adapter::Disposition;
use inbox_runtime::brokers::kafka::Kafka;
use inbox_runtime::brokers::nats::Nats;
use inbox_runtime::brokers::rabbitmq::RabbitMq;
use serde_json::json;
use sqlx::Sqlite;
use tokio::time::timeout;

use super::support::{billing, until_billed, until_reported};

async fn assert_shared<S: Source>(one: S, other: S, what: Option<&str>) {
    let sandbox = Sqlite::fresh(3).await;
    let inbox = billing(&sandbox, one)
        .source("more", other)
        .shared_id_space(["orders", "more"]);
    match (inbox.build().await.err(), what) {
        (None, None) => {}
        (Some(refused), Some(what)) if refused.problems().len() == 1 => {
            let told = refused.to_string();
            assert!(
                told.contains("`orders` and `more`") && told.contains(what),
                "{told}"
            );
        }
        found => panic!("{found:?}"),
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn two_sources_cannot_share_an_exclusive_resource() {
    let cluster = Kafka::new(environment("KAFKA_BROKERS"));
    let plain = |topic, group| cluster.topic(topic).group(group);
    let fixed = |topic, group| plain(topic, group).set("group.instance.id", "pod-1");
    assert_shared(
        fixed("a", "g"),
        fixed("b", "g"),
        Some("`group.instance.id` `pod-1`"),
    )
    .await;
    assert_shared(fixed("a", "g"), fixed("a", "h"), None).await;
    assert_shared(plain("a", "g"), plain("a", "g"), Some("topic `a`")).await;

    let queue = |vhost| RabbitMq::new(format!("amqp://127.0.0.1:1/{vhost}")).queue("q");
    assert_shared(queue("eu"), queue("eu"), Some("queue `q`")).await;
    assert_shared(queue("eu"), queue("us"), None).await;

    let nats = Nats::from_provider(|| async { Err("away".into()) });
    assert_shared(
        nats.consumer("S", "c"),
        nats.consumer("S", "c"),
        Some("consumer `c`"),
    )
    .await;
    assert_shared(
        nats.consumer("S", "c"),
        nats.domain("hub").consumer("S", "c"),
        None,
    )
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_member_whose_instance_id_is_taken_stays_out_and_says_why() {
    let sandbox = Sqlite::fresh(5).await;
    let topic = TestTopic::new(1).await;
    let member = || {
        topic
            .source()
            .set("group.instance.id", "pod-1")
            .set("session.timeout.ms", "120000")
    };
    let source = member();
    let first = billing(&sandbox, source.clone()).start().await;
    let monitor = first.monitor();
    topic.publish(order("m-1")).await;
    until_billed(&sandbox, "m-1").await;

    let second = billing(&sandbox, member()).start().await;
    let told = until_reported(&monitor, &["`group.instance.id` `pod-1`"]).await;
    assert_eq!(
        source
            .open(NonZeroUsize::MIN)
            .await
            .unwrap_err()
            .to_string(),
        told
    );
    topic.publish(order("m-2")).await;
    until_billed(&sandbox, "m-2").await;
    first.stop().await;
    second.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_partition_pauses_far_past_a_slow_record_while_others_continue() {
    const WINDOW: usize = 10_000;
    let topic = TestTopic::new(2).await;
    let filler = order("filler");
    join_all((0..WINDOW).map(|_| topic.publish_to(0, &filler, None))).await;
    topic.publish_to(0, &order("beyond"), None).await;
    let mut assignment = topic
        .source()
        .open(NonZeroUsize::new(500).unwrap())
        .await
        .unwrap();
    let mut next = async || {
        let next = timeout(Duration::from_secs(60), assignment.deliveries.next()).await;
        next.unwrap().unwrap().unwrap()
    };
    let ack = |token| assignment.settle.settle(vec![(token, Disposition::Ack)]);
    let slow = next().await;
    for _ in 1..WINDOW {
        ack(next().await.token).await;
    }
    topic.publish_to(1, &order("beside"), None).await;
    assert_eq!(next().await.envelope.id.unwrap(), "beside");
    ack(slow.token).await;
    assert_eq!(next().await.envelope.id.unwrap(), "beyond");
}

mod slow {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn markers_of_removed_messages_are_skipped() {
        let sandbox = Sqlite::fresh(3).await;
        let marking = json!({
            "allow_msg_ttl": true,
            "subject_delete_marker_ttl": nanoseconds(Duration::from_secs(600)),
            // Without this, a message cannot have a shorter TTL than a marker.
            "max_msgs_per_subject": 1,
        });
        let expiring = TestStream::on(&environment("NATS_CURRENT_URL"), marking, json!({})).await;
        expiring
            .publish(order("expired").header("Nats-TTL", "1s"))
            .await;
        eventually("the server has written its marker", || async {
            expiring.last_sequence().await == 2
        })
        .await;

        let bucket = TestStream::new(json!({})).await;
        for operation in ["DEL", "PURGE"].repeat(20) {
            bucket
                .publish_raw(&[("KV-Operation", operation)], b"")
                .await;
        }
        bucket
            .publish(order("m-1").header("Nats-Marker-Reason", "MaxAge"))
            .await;

        for stream in [expiring, bucket] {
            let running = billing(&sandbox, stream.source()).start().await;
            stream.until_all_acked().await;
            running.stop().await;
            assert_eq!(sandbox.dead_letters().await, [""; 0]);
        }
        sandbox.assert_stored_once("m-1").await;
    }
}
