//! Publishing to Kafka, with an idempotent producer and delivery reports.

use std::fmt;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use async_trait::async_trait;
use inbox_core::{BoxError, Envelope, PublishError, Publisher};
use rdkafka::config::FromClientConfigAndContext as _;
use rdkafka::error::RDKafkaErrorCode as Code;
use rdkafka::producer::{FutureProducer, FutureRecord};

use super::broker::{Kafka, Settings, is_on, refused};
use super::context::Context;
use super::message;
use crate::brokers::common::{CONFIRM_TIMEOUT, Unpublished, lock};

const DEFAULTS: [(&str, &str); 4] = [
    ("enable.idempotence", "true"),
    ("acks", "all"),
    // The same partition for a key as the Java producer chooses.
    ("partitioner", "murmur2_random"),
    // A topic that is not known after this time does not exist.
    ("topic.metadata.propagation.max.ms", "5000"),
];

/// Publishes to a Kafka cluster and waits for the delivery reports; made by [`Kafka::publisher`].
///
/// The destination is a topic. A message is published once all in-sync replicas have it (`acks=all`); the producer is
/// idempotent, so its own retries are stored once. A message without a report counts as not published, although it may
/// have arrived. The publisher connects with its first message; clones share the client.
///
/// [`Envelope::key`] is the record's key, which decides the partition as Kafka's own producers do. Id, type, content
/// type and correlation id are headers: `message-id`, `message-type`, `content-type`, `correlation-id`.
#[derive(Clone)]
pub struct KafkaPublisher {
    cluster: Kafka,
    settings: Settings,
    confirm_timeout: Duration,
    producer: Arc<Mutex<Option<FutureProducer<Context>>>>,
}

impl Kafka {
    /// A publisher that waits for the delivery reports.
    #[must_use]
    pub fn publisher(&self) -> KafkaPublisher {
        KafkaPublisher {
            cluster: self.clone(),
            settings: Settings::default(),
            confirm_timeout: CONFIRM_TIMEOUT,
            producer: Arc::default(),
        }
    }
}

impl KafkaPublisher {
    /// A setting of librdkafka for this publisher, for example `compression.type` or `linger.ms`.
    #[must_use]
    pub fn set(mut self, name: impl Into<String>, value: impl Into<String>) -> Self {
        self.settings.set(name, value);
        self.producer = Arc::default();
        self
    }

    /// How long to wait for a delivery report. The default is 30 seconds.
    #[must_use]
    pub fn confirm_timeout(mut self, limit: Duration) -> Self {
        self.confirm_timeout = limit;
        self.producer = Arc::default();
        self
    }

    fn producer(&self) -> Result<FutureProducer<Context>, BoxError> {
        let mut slot = lock(&self.producer);
        if let Some(producer) = &*slot {
            return Ok(producer.clone());
        }
        if let Some((name, value)) = self.setting(&["enable.idempotence"])
            && !is_on(value)
        {
            return Err(contradiction(name, value).into());
        }
        if let Some((name, value)) = self.setting(&["acks", "request.required.acks"])
            && !["all", "-1"].contains(&value)
        {
            return Err(contradiction(name, value).into());
        }
        let limit = self.confirm_timeout.as_millis().to_string();
        let mut defaults = DEFAULTS.to_vec();
        defaults.push(("message.timeout.ms", &limit));
        let config = self.cluster.config(&defaults, &self.settings);
        // Does not block: it connects in the background.
        let producer = FutureProducer::from_config_and_context(&config, Context::default())
            .map_err(|error| refused(&error))?;
        *slot = Some(producer.clone());
        Ok(producer)
    }

    async fn send(&self, destination: &str, envelope: &Envelope) -> Result<(), Unpublished> {
        let producer = self.producer()?;
        let mut record = FutureRecord::to(destination)
            .payload(&envelope.payload[..])
            .headers(message::headers(envelope)?);
        record.key = envelope.key.as_deref();
        record.timestamp = envelope.published_at.and_then(message::timestamp);
        let Err((error, _)) = producer.send(record, self.confirm_timeout).await else {
            return Ok(());
        };
        Err(match error.rdkafka_error_code() {
            Some(Code::UnknownTopicOrPartition | Code::UnknownTopic | Code::InvalidTopic) => {
                Unpublished::Unroutable
            }
            Some(
                code @ (Code::MessageSizeTooLarge
                | Code::InvalidMessageSize
                | Code::MessageBatchTooLarge
                | Code::InvalidRecord
                | Code::TopicAuthorizationFailed
                | Code::PolicyViolation),
            ) => {
                tracing::warn!(destination, reason = %code, "the message is refused");
                Unpublished::Refused
            }
            _ => error.into(),
        })
    }

    fn setting(&self, names: &[&str]) -> Option<(&str, &str)> {
        self.cluster.setting(&self.settings, names)
    }
}

fn contradiction(name: &str, value: &str) -> String {
    format!(
        "the Kafka setting `{name}` is `{value}`, with which a message can be lost or stored twice: remove it"
    )
}

impl fmt::Debug for KafkaPublisher {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("KafkaPublisher")
            .field("cluster", &self.cluster)
            .field("settings", &self.settings)
            .field("confirm_timeout", &self.confirm_timeout)
            .finish_non_exhaustive()
    }
}

#[async_trait]
impl Publisher for KafkaPublisher {
    async fn publish(&self, destination: &str, envelope: &Envelope) -> Result<(), PublishError> {
        let sent = self.send(destination, envelope).await;
        sent.map_err(|why| why.at(destination))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn settings_that_lose_or_double_messages_are_refused() {
        for (name, value) in [
            ("enable.idempotence", "false"),
            ("acks", "1"),
            ("request.required.acks", "0"),
        ] {
            let publisher = Kafka::new("localhost:9092").publisher().set(name, value);
            let problem = publisher.producer().err().map(|error| error.to_string());
            assert!(
                problem
                    .as_ref()
                    .is_some_and(|problem| problem.contains(name)),
                "{name}: {problem:?}"
            );
        }
    }
}
