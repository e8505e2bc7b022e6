//! An outbox belongs to one broker.

use inbox_guarantees::{BuilderExt as _, on_each_database_tiered};
use inbox_runtime::Inbox;
use inbox_runtime::brokers::Publisher;
use inbox_runtime::brokers::kafka::Kafka;
use inbox_runtime::brokers::memory::MemoryBroker;
use inbox_runtime::brokers::nats::Nats;
use inbox_runtime::brokers::rabbitmq::RabbitMq;
use sqlx::Sqlite;

use crate::producer::Producer;

on_each_database_tiered!(
    #[tokio::test(flavor = "multi_thread")]
    async fn a_relay_to_another_broker_is_rejected_until_an_operator_accepts_it() {
        let producer = Producer::<Db>::new().await;
        let pool = producer.sandbox.another_pool(8).await;
        let relay = |broker: &MemoryBroker| Inbox::builder(pool.clone()).relay(broker.clone());
        let (one, other) = (MemoryBroker::new(), MemoryBroker::new());
        let (first, second) = tokio::join!(relay(&one).build(), relay(&other).build());
        assert_ne!(first.is_ok(), second.is_ok(), "{first:?} {second:?}");
        let (own, other) = if first.is_ok() {
            (one, other)
        } else {
            (other, one)
        };

        // The other relay is rejected although no relay is running.
        producer.publish(&["a-1", "a-2"]).await;
        let rejected = relay(&other).build().await.unwrap_err().to_string();
        assert!(
            rejected.contains(&format!(
                "inbox outbox accept-broker '{}'",
                other.broker_name()
            )),
            "{rejected}"
        );
        let running = relay(&own).start().await;
        producer.until_rows(2, "status = 'sent'").await;
        running.stop().await;
        assert_eq!(own.queue_state("events").ready, 2);

        assert!(
            producer
                .outbox()
                .await
                .accept_broker(&other.broker_name())
                .await
                .unwrap()
        );
        relay(&other).build().await.unwrap();
        relay(&own).build().await.unwrap();
    }
);

async fn is_accepted(
    producer: &Producer<Sqlite>,
    publisher: impl Publisher + 'static,
    name: Option<&str>,
) -> bool {
    let mut builder = producer.sandbox.builder().relay(publisher);
    if let Some(name) = name {
        builder = builder.broker_name(name);
    }
    let Err(error) = Box::pin(builder.build()).await else {
        return true;
    };
    assert!(error.to_string().contains("accept-broker"), "{error}");
    false
}

#[tokio::test]
async fn lists_that_share_a_node_are_one_broker() {
    let producer = Producer::new().await;
    for (list, expected) in [
        ("a:1,b:1", true),
        ("c:1,d:1", false),
        ("c:1,a:1", true),
        ("c:1,d:1", true),
        ("a:2", false),
    ] {
        let accepted = is_accepted(&producer, Kafka::new(list).publisher(), None).await;
        assert_eq!(accepted, expected, "{list}");
    }
    assert!(!is_accepted(&producer, Nats::new("a:1").publisher(), None).await);
}

#[tokio::test]
async fn a_name_is_adopted_at_a_known_address_and_then_replaces_it() {
    let producer = Producer::new().await;
    for (list, name, expected) in [
        ("amqp://u:p@a/v,amqp://u:p@b/v", None, true),
        ("amqp://a/other,amqp://b/other", None, false),
        ("amqp://z/v", Some("main"), false),
        ("amqp://a/v", Some("main"), true),
        ("amqp://z/v", Some("main"), true),
        ("amqp://a/v", Some("other"), false),
        ("amqp://a/v", None, true),
    ] {
        let accepted = is_accepted(&producer, RabbitMq::new(list).publisher(), name).await;
        assert_eq!(accepted, expected, "{list} {name:?}");
    }
    assert!(!is_accepted(&producer, Nats::new("a").publisher(), Some("main")).await);
}
