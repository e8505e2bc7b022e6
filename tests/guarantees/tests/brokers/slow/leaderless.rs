//! A Kafka partition without a leader holds up neither the other partitions nor their checks.

use std::num::NonZeroUsize;
use std::time::Duration;

use inbox_guarantees::kafka::TestTopic;
use inbox_guarantees::servers::OwnServer;
use inbox_guarantees::{BuilderExt as _, TestDatabase as _, eventually, order, unique};
use inbox_runtime::adapter::Source as _;
use inbox_runtime::testing::TimeLimit;
use rdkafka::admin::TopicReplication;
use sqlx::Sqlite;

use crate::support::{billing, until_billed};

#[tokio::test(flavor = "multi_thread")]
async fn the_other_partitions_are_checked_and_read() {
    let cluster = OwnServer::start("kafka_cluster");
    let topic = TestTopic::attach(&cluster.url("KAFKA_CLUSTER"), unique("topic"), 2);
    let settings = [
        ("min.insync.replicas", "1"),
        ("retention.ms", "3600000"),
        ("segment.ms", "3600000"),
    ];
    topic
        .make_with(TopicReplication::Variable(&[&[1], &[3]]), &settings)
        .await;
    for (partition, id) in [(0, "deleted"), (0, "available"), (1, "unavailable")] {
        let message = order(id);
        topic
            .publish_to(partition, &message, Some(&message.payload))
            .await;
    }
    topic.set_back().await;
    topic.trim().await;
    cluster.run("stop", &["kafka3"]);

    // The deleted record is noticed both from outside the group and by a member.
    let source = topic.source();
    eventually("the gap", || async {
        matches!(source.gap().await, Ok(Some(_)))
    })
    .await;
    let assignment = source.open(NonZeroUsize::MIN).await.unwrap();
    let skipped = TimeLimit::new(Duration::from_mins(1))
        .wait_for(source.skipped())
        .await;
    assert_eq!(skipped.map(|gaps| gaps.len()), Some(1));
    drop(assignment);

    let sandbox = Sqlite::fresh(3).await;
    let running = billing(&sandbox, topic.source()).start().await;
    until_billed(&sandbox, "available").await;
    assert!(source.gap().await.is_err(), "an incomplete check passed");
    assert!(
        source.queue_depth().await.is_err(),
        "an incomplete count is known"
    );
    cluster.run("start", &["kafka3"]);
    until_billed(&sandbox, "unavailable").await;
    running.stop().await;
}
