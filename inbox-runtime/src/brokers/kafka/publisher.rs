//! Publishing to Kafka, with an idempotent producer and delivery reports.

use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use async_trait::async_trait;
use inbox_core::__internal::key_bytes;
use inbox_core::adapter::{PublishError, Publisher};
use inbox_core::{BoxError, Envelope};
use parking_lot::Mutex;
use rdkafka::config::{ClientConfig, FromClientConfigAndContext as _};
use rdkafka::error::RDKafkaErrorCode as Code;
use rdkafka::message::OwnedHeaders;
use rdkafka::producer::{BaseProducer, FutureProducer, FutureRecord};

use super::broker::{Kafka, config_error, is_on};
use super::context::Context;
use super::message;
use super::settings::Settings;
use crate::brokers::common::{
    CONFIRM_TIMEOUT, Unpublished, check_size, confirm_timeout_problem, connected_within,
};

/// Without a minimum, an outage would create a new client for each waiting message.
const MIN_LIFETIME: Duration = Duration::from_secs(2);

/// librdkafka's default.
const MESSAGE_MAX_BYTES: usize = 1_000_000;

const DEFAULTS: [(&str, &str); 4] = [
    ("enable.idempotence", "true"),
    ("acks", "all"),
    // Maps keys to the same partitions as the Java producer.
    ("partitioner", "murmur2_random"),
    // A topic that is still unknown after this time is treated as missing.
    ("topic.metadata.propagation.max.ms", "5000"),
];

/// A [`Publisher`] for Kafka, created by [`Kafka::publisher`].
///
/// The destination is a topic name. A publish succeeds once all in-sync replicas have the message (`acks=all`). The
/// producer is idempotent, so its internal retries do not create duplicates. If no delivery report arrives, the publish
/// fails, although the broker may have stored the message.
///
/// The topic must exist, even if the brokers have `auto.create.topics.enable`. To let them create it,
/// [`set`](Self::set) `allow.auto.create.topics` to `true`. Messages to a misspelled topic then count as sent.
///
/// The publisher connects on its first publish, and creates a new client after a timeout, or after an authentication or
/// connection failure. Clones share the client.
///
/// [`Envelope::key`] becomes the record's key, in its original bytes if a source has received it. It selects the same
/// partition as in Kafka's Java producer. The id, type, content type and correlation id are sent in the headers
/// `message-id`, `message-type`, `content-type` and `correlation-id`.
///
/// # Examples
///
/// ```
/// # use inbox_runtime::brokers::kafka::Kafka;
/// # use inbox_runtime::Inbox;
/// # fn example(pool: sqlx::PgPool) {
/// let cluster = Kafka::new("localhost:9092");
/// let builder = Inbox::builder(pool).relay(cluster.publisher());
/// # }
/// ```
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
    connection_error: Arc<Mutex<Option<String>>>,
    created_at: Instant,
}

impl Producer {
    fn is_expired(&self) -> bool {
        self.is_stale.load(Ordering::Relaxed) && self.created_at.elapsed() >= MIN_LIFETIME
    }
}

impl Kafka {
    /// Creates a publisher for this cluster. It connects on its first publish.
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
    /// Sets a librdkafka property for this publisher, overriding [`Kafka::set`].
    ///
    /// [`InboxBuilder::build`](crate::InboxBuilder::build) fails if a property is invalid, if you disable
    /// `enable.idempotence`, or if you set `acks` to anything other than `all`.
    ///
    /// `compression.type` can be `gzip`, `snappy`, `lz4` or `zstd`.
    ///
    /// # Examples
    ///
    /// ```
    /// # let cluster = inbox_runtime::brokers::kafka::Kafka::new("localhost:9092");
    /// let publisher = cluster.publisher().set("compression.type", "lz4");
    /// ```
    #[must_use]
    pub fn set(mut self, name: impl Into<String>, value: impl Into<String>) -> Self {
        self.settings.set(name, value);
        self.producer = Arc::default();
        self
    }

    /// Sets how long a publish waits for its delivery report. Defaults to 30 seconds.
    ///
    /// # Examples
    ///
    /// ```
    /// # use std::time::Duration;
    /// # let cluster = inbox_runtime::brokers::kafka::Kafka::new("localhost:9092");
    /// let publisher = cluster.publisher().confirm_timeout(Duration::from_secs(10));
    /// ```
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
        // A publisher that is used without an inbox has not been checked.
        if let Some(problem) = self.contradictions().pop() {
            return Err(problem.into());
        }
        let (config, token) = self.cluster.locate(self.config()).await?;
        let context = Context::new(token);
        let is_stale = Arc::clone(&context.is_stale);
        let connection_error = Arc::clone(&context.connection_error);
        // Does not block: it connects in the background.
        let client = FutureProducer::from_config_and_context(&config, context)
            .map_err(|error| config_error(&error))?;
        Ok(slot
            .insert(Producer {
                client,
                is_stale,
                connection_error,
                created_at: Instant::now(),
            })
            .clone())
    }

    fn config(&self) -> ClientConfig {
        let limit = self.confirm_timeout.as_millis().to_string();
        let mut defaults = DEFAULTS.to_vec();
        defaults.push(("message.timeout.ms", &limit));
        self.cluster.config(&defaults, &self.settings)
    }

    /// Describes the settings that librdkafka accepts, but with which the outbox would not work.
    fn contradictions(&self) -> Vec<String> {
        const UNSAFE: &str = "can lose or duplicate messages";
        let idempotence = self.setting("enable.idempotence");
        let acks = self.setting("acks");
        let only_errors = self.setting("delivery.report.only.error");
        [
            (idempotence.filter(|(_, value)| !is_on(value)), UNSAFE),
            (
                acks.filter(|(_, value)| !["all", "-1"].contains(&&*value.to_ascii_lowercase())),
                UNSAFE,
            ),
            (
                only_errors.filter(|(_, value)| is_on(value)),
                "hides the broker's confirmations",
            ),
            (
                self.setting("transactional.id"),
                "makes every publish outside a Kafka transaction fail",
            ),
        ]
        .into_iter()
        .filter_map(|(setting, effect)| {
            let (name, value) = setting?;
            Some(format!(
                "the Kafka setting `{name}` is `{value}`, which {effect}: remove it"
            ))
        })
        .collect()
    }

    /// Creates a client without brokers, because librdkafka compares a producer's settings with each other only then.
    fn client_problem(&self) -> Option<String> {
        let mut config = self.config();
        let created = config.create_native_config().and_then(|_| {
            self.cluster.disconnect(&mut config);
            config.create::<BaseProducer>()
        });
        created.err().map(|error| config_error(&error))
    }

    async fn send(&self, destination: &str, envelope: &Envelope) -> Result<(), Unpublished> {
        let headers = self.checked_headers(envelope)?;
        let producer = connected_within(self.confirm_timeout, self.producer()).await?;
        let key = envelope.key.as_deref().map(key_bytes);
        let mut record = FutureRecord::to(destination)
            .payload(&envelope.payload[..])
            .headers(headers);
        record.key = key.as_deref();
        record.timestamp = envelope.published_at.and_then(message::timestamp);
        let Err((error, _)) = producer.client.send(record, self.confirm_timeout).await else {
            return Ok(());
        };
        Err(match error.rdkafka_error_code() {
            Some(Code::UnknownTopicOrPartition | Code::UnknownTopic | Code::InvalidTopic) => {
                Unpublished::Unroutable("the topic does not exist; create it, or correct the name")
            }
            Some(
                code @ (Code::MessageSizeTooLarge
                | Code::InvalidMessageSize
                | Code::MessageBatchTooLarge
                | Code::InvalidRecord),
            ) => Unpublished::Invalid(code.to_string()),
            // A record shares the fate of an invalid one in its batch, and gets a new time with each attempt.
            Some(
                code @ (Code::TopicAuthorizationFailed
                | Code::PolicyViolation
                | Code::InvalidDifferentRecord
                | Code::InvalidTimestamp),
            ) => Unpublished::Rejected(code.to_string()),
            _ => {
                producer.is_stale.store(true, Ordering::Relaxed);
                match &*producer.connection_error.lock() {
                    Some(reason) => format!("{error}, after a connection failed: {reason}").into(),
                    None => error.into(),
                }
            }
        })
    }

    fn checked_headers(&self, envelope: &Envelope) -> Result<OwnedHeaders, Unpublished> {
        let max = self
            .setting("message.max.bytes")
            .and_then(|(_, bytes)| bytes.parse().ok());
        let limit = "the publisher's `message.max.bytes`";
        check_size(
            envelope.payload.len(),
            max.unwrap_or(MESSAGE_MAX_BYTES),
            limit,
        )?;
        message::headers(envelope).map_err(Unpublished::Invalid)
    }

    fn setting(&self, name: &str) -> Option<(&str, &str)> {
        self.cluster.setting(&self.settings, name)
    }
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
    fn system(&self) -> &'static str {
        "kafka"
    }

    fn broker_name(&self) -> String {
        self.cluster.locator.broker_name("kafka")
    }

    fn problems(&self) -> Vec<String> {
        let mut problems = self.cluster.problems(&self.settings);
        problems.extend(confirm_timeout_problem(self.confirm_timeout));
        match self.contradictions() {
            found if found.is_empty() => problems.extend(self.client_problem()),
            found => problems.extend(found),
        }
        problems
    }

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
    async fn settings_that_lose_or_duplicate_messages_are_rejected() {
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
