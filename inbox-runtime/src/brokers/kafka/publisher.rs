//! Publishing to Kafka, with an idempotent producer and delivery reports.

use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use async_trait::async_trait;
use inbox_core::{BoxError, Envelope, PublishError, Publisher};
use rdkafka::config::FromClientConfigAndContext as _;
use rdkafka::error::RDKafkaErrorCode as Code;
use rdkafka::message::OwnedHeaders;
use rdkafka::producer::{FutureProducer, FutureRecord};

use super::broker::{Kafka, Settings, config_error, is_on};
use super::context::Context;
use super::message;
use crate::brokers::common::{CONFIRM_TIMEOUT, Unpublished, check_size, connected_within};

/// No client is replaced sooner, or an outage would make one for each message that waits.
const MIN_LIFETIME: Duration = Duration::from_secs(2);

/// librdkafka's default.
const MESSAGE_MAX_BYTES: usize = 1_000_000;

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
/// have arrived. The publisher connects with its first message, and anew after its client was refused or cut off; clones
/// share the client.
///
/// [`Envelope::key`] is the record's key, which decides the partition as Kafka's own producers do. Id, type, content
/// type and correlation id are headers: `message-id`, `message-type`, `content-type`, `correlation-id`.
#[derive(Clone)]
pub struct KafkaPublisher {
    cluster: Kafka,
    settings: Settings,
    confirm_timeout: Duration,
    producer: Arc<tokio::sync::Mutex<Option<Producer>>>,
}

#[derive(Clone)]
struct Producer {
    client: FutureProducer<Context>,
    is_stale: Arc<AtomicBool>,
    created_at: Instant,
}

impl Producer {
    fn is_expired(&self) -> bool {
        self.is_stale.load(Ordering::Relaxed) && self.created_at.elapsed() >= MIN_LIFETIME
    }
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

    async fn producer(&self) -> Result<Producer, BoxError> {
        let mut slot = self.producer.lock().await;
        if let Some(stale) = slot.take_if(|producer| producer.is_expired()) {
            // Closing a client blocks.
            tokio::task::spawn_blocking(|| drop(stale));
        }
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
        let config = self.cluster.locate(config).await?;
        let context = Context::default();
        let is_stale = Arc::clone(&context.is_stale);
        // Does not block: it connects in the background.
        let client = FutureProducer::from_config_and_context(&config, context)
            .map_err(|error| config_error(&error))?;
        Ok(slot
            .insert(Producer {
                client,
                is_stale,
                created_at: Instant::now(),
            })
            .clone())
    }

    async fn send(&self, destination: &str, envelope: &Envelope) -> Result<(), Unpublished> {
        let headers = self.checked_headers(envelope)?;
        let producer = connected_within(self.confirm_timeout, self.producer()).await?;
        let mut record = FutureRecord::to(destination)
            .payload(&envelope.payload[..])
            .headers(headers);
        record.key = envelope.key.as_deref();
        record.timestamp = envelope.published_at.and_then(message::timestamp);
        let Err((error, _)) = producer.client.send(record, self.confirm_timeout).await else {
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
                | Code::InvalidRecord),
            ) => Unpublished::Invalid(code.to_string()),
            Some(code @ (Code::TopicAuthorizationFailed | Code::PolicyViolation)) => {
                Unpublished::Rejected(code.to_string())
            }
            _ => {
                producer.is_stale.store(true, Ordering::Relaxed);
                error.into()
            }
        })
    }

    fn checked_headers(&self, envelope: &Envelope) -> Result<OwnedHeaders, Unpublished> {
        let max = self
            .setting(&["message.max.bytes"])
            .and_then(|(_, bytes)| bytes.parse().ok());
        let limit = "the publisher's `message.max.bytes`";
        check_size(
            envelope.payload.len(),
            max.unwrap_or(MESSAGE_MAX_BYTES),
            limit,
        )?;
        message::headers(envelope).map_err(Unpublished::Invalid)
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
    fn check(&self, destination: &str, envelope: &Envelope) -> Result<(), PublishError> {
        let checked = self.checked_headers(envelope);
        checked.map(drop).map_err(|why| why.at(destination))
    }

    async fn publish(&self, destination: &str, envelope: &Envelope) -> Result<(), PublishError> {
        let sent = self.send(destination, envelope).await;
        sent.map_err(|why| why.at(destination))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn settings_that_lose_or_double_messages_are_refused() {
        for (name, value) in [
            ("enable.idempotence", "false"),
            ("acks", "1"),
            ("request.required.acks", "0"),
        ] {
            let publisher = Kafka::new("localhost:9092").publisher().set(name, value);
            let problem = publisher
                .producer()
                .await
                .err()
                .map(|error| error.to_string());
            assert!(
                problem
                    .as_ref()
                    .is_some_and(|problem| problem.contains(name)),
                "{name}: {problem:?}"
            );
        }
    }
}
