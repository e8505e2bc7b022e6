//! Runs the example on Kafka. This is an optional feature, because the client builds a C library.

use async_trait::async_trait;
use inbox_runtime::BoxError;
use inbox_runtime::brokers::kafka::Kafka;
use rdkafka::admin::{AdminClient, AdminOptions, NewTopic, TopicReplication};
use rdkafka::client::DefaultClientContext;
use rdkafka::config::ClientConfig;
use rdkafka::types::RDKafkaErrorCode;

use super::common::{Broker, Builder, CONSUMER, ORDERS, works};
use crate::environment;

pub(super) struct OnKafka;

#[async_trait(?Send)]
impl Broker for OnKafka {
    async fn sources(&self, mut inbox: Builder, names: &[&str]) -> Result<Builder, String> {
        let brokers = brokers()?;
        for &name in names {
            // The time after which other consumers take over from a killed one. Kafka's default is 45 seconds.
            let topic = Kafka::new(brokers.as_str())
                .topic(name)
                .group(format!("{CONSUMER}.{name}"))
                .set("session.timeout.ms", "6000");
            works(&topic, "KAFKA_BROKERS")?;
            make_topic(&brokers, name)
                .await
                .map_err(|error| format!("cannot create the topic `{name}`: {error}"))?;
            inbox = inbox.source(name, topic);
        }
        Ok(inbox)
    }

    fn relay(&self, inbox: Builder) -> Result<Builder, String> {
        let cluster = Kafka::new(brokers()?);
        works(&cluster.topic(ORDERS).group(CONSUMER), "KAFKA_BROKERS")?;
        Ok(inbox.relay(cluster.publisher()))
    }
}

fn brokers() -> Result<String, String> {
    environment("KAFKA_BROKERS", "localhost:9092")
}

/// Creates a topic with enough partitions for two processes.
async fn make_topic(brokers: &str, name: &str) -> Result<(), BoxError> {
    let mut config = ClientConfig::new();
    config.set("bootstrap.servers", brokers);
    let admin: AdminClient<DefaultClientContext> = config.create()?;
    let topic = NewTopic::new(name, 4, TopicReplication::Fixed(1));
    let made = admin.create_topics([&topic], &AdminOptions::new()).await?;
    for one in made {
        match one {
            Ok(_) | Err((_, RDKafkaErrorCode::TopicAlreadyExists)) => {}
            Err((_, error)) => return Err(error.into()),
        }
    }
    Ok(())
}
