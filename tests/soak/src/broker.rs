//! The brokers, behind one interface for the producer, the consumers and the drain.

use std::time::Duration;

use inbox_guarantees::recorded::{Record, Recorded};
use inbox_guarantees::{environment, kafka, nats, rabbitmq, redis, sqs};
use inbox_runtime::adapter::Source;
use inbox_runtime::brokers::Publisher;
use inbox_runtime::brokers::kafka::Kafka;
use inbox_runtime::brokers::nats::Nats;
use inbox_runtime::brokers::rabbitmq::{QueueKind, RabbitMq};
use inbox_runtime::brokers::redis::Redis;
use inbox_runtime::brokers::sqs::Sqs;
use inbox_runtime::{InboxBuilder, InboxDatabase, SourceConfig};
use serde::{Deserialize, Serialize};
use serde_json::json;

/// How long a publisher waits for a confirmation.
const CONFIRM_LIMIT: Duration = Duration::from_secs(5);

/// How long NATS, Redis and SQS wait before they redeliver the messages of a dead process.
const ACK_WAIT: Duration = Duration::from_secs(3);

pub(crate) const PARTITIONS: i32 = 3;

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Broker {
    RabbitMq,
    Kafka,
    Nats,
    Redis,
    Sqs,
}

impl Broker {
    pub(crate) const ALL: [Self; 5] = [
        Self::RabbitMq,
        Self::Nats,
        Self::Redis,
        Self::Sqs,
        Self::Kafka,
    ];

    /// Returns the server's name in `tests/services`.
    pub(crate) const fn name(self) -> &'static str {
        match self {
            Self::RabbitMq => "rabbitmq",
            Self::Kafka => "kafka",
            Self::Nats => "nats",
            Self::Redis => "redis",
            Self::Sqs => "sqs",
        }
    }

    pub(crate) fn url(self) -> String {
        environment(self.variable())
    }

    /// Returns the environment variable that holds the server's address.
    pub(crate) const fn variable(self) -> &'static str {
        match self {
            Self::RabbitMq => "AMQP_URL",
            Self::Kafka => "KAFKA_BROKERS",
            Self::Nats => "NATS_URL",
            Self::Redis => "REDIS_URL",
            Self::Sqs => "SQS_ENDPOINT",
        }
    }

    /// Returns the address of an existing queue.
    pub(crate) fn queue(self, name: &str) -> Queue {
        Queue {
            broker: self,
            url: self.url(),
            name: name.to_owned(),
        }
    }

    pub(crate) async fn create_queue(self) -> Queue {
        self.queue(&match self {
            Self::RabbitMq => rabbitmq::TestQueue::new(QueueKind::Quorum).await.name,
            Self::Kafka => kafka::TestTopic::new(PARTITIONS).await.name,
            Self::Nats => {
                // The shortest window, so that the producer's copies reach the inbox.
                let stream =
                    json!({ "duplicate_window": nats::nanoseconds(Duration::from_millis(100)) });
                let consumer = json!({ "ack_wait": nats::nanoseconds(ACK_WAIT) });
                nats::TestStream::on(&self.url(), stream, consumer)
                    .await
                    .name
            }
            Self::Redis => redis::TestStream::new().await.key,
            Self::Sqs => sqs::TestQueue::new(&[]).await.url,
        })
    }
}

/// The address of a queue, topic or stream. It holds no connection, so it stays valid when the broker restarts.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct Queue {
    pub(crate) broker: Broker,
    /// The address of the broker, or of a proxy in front of it.
    pub(crate) url: String,
    pub(crate) name: String,
}

impl Queue {
    /// Adds this queue to the inbox of the process in `slot`, as the source `source`.
    pub(crate) fn add_to<Db: InboxDatabase>(
        &self,
        inbox: InboxBuilder<Db>,
        source: &str,
        slot: usize,
    ) -> (InboxBuilder<Db>, Record) {
        fn add<Db: InboxDatabase>(
            inbox: InboxBuilder<Db>,
            name: &str,
            source: impl Source,
        ) -> (InboxBuilder<Db>, Record) {
            let keeps_order = source.capabilities().acks_in_order;
            let (source, record) = Recorded::new(source);
            let source = SourceConfig::new(source);
            // Several processes share each queue, so only Kafka's partitions keep an order.
            let source = if keeps_order {
                source
            } else {
                source.unordered()
            };
            (inbox.source(name, source), record)
        }
        let Self { broker, url, name } = self;
        match broker {
            Broker::RabbitMq => add(inbox, source, RabbitMq::new(url).queue(name)),
            Broker::Kafka => {
                // Without static members, the group would always be waiting for a dead member's session to expire.
                let topic =
                    kafka::quick(url, name, name).set("group.instance.id", slot.to_string());
                add(inbox, source, topic)
            }
            Broker::Nats => add(inbox, source, Nats::new(url).consumer(name, nats::CONSUMER)),
            Broker::Redis => {
                let stream = Redis::new(url).stream(name, redis::GROUP);
                add(inbox, source, stream.lease(ACK_WAIT))
            }
            Broker::Sqs => {
                let queue = sqs::TestQueue::at(name).source_with(sqs::config(url));
                add(inbox, source, queue.visibility_timeout(ACK_WAIT))
            }
        }
    }

    pub(crate) fn publisher(&self) -> Box<dyn Publisher> {
        let (url, limit) = (&self.url, CONFIRM_LIMIT);
        match self.broker {
            Broker::RabbitMq => Box::new(RabbitMq::new(url).publisher().confirm_timeout(limit)),
            Broker::Kafka => Box::new(Kafka::new(url).publisher().confirm_timeout(limit)),
            Broker::Nats => Box::new(Nats::new(url).publisher().confirm_timeout(limit)),
            Broker::Redis => Box::new(Redis::new(url).publisher().confirm_timeout(limit)),
            Broker::Sqs => {
                let sqs = Sqs::new(sqs::TestQueue::at(&self.name).client);
                Box::new(sqs.publisher().confirm_timeout(limit))
            }
        }
    }

    /// Returns the destination for the [publisher](Self::publisher).
    pub(crate) fn destination(&self) -> String {
        match self.broker {
            Broker::Nats => format!("{}.tasks", self.name),
            _ => self.name.clone(),
        }
    }

    /// Counts the unacknowledged messages. RabbitMQ leaves out those that a consumer holds.
    pub(crate) async fn backlog(&self) -> u64 {
        let Self { broker, url, name } = self.clone();
        match broker {
            Broker::RabbitMq => {
                let queue = rabbitmq::TestQueue::attach(&url, name).await;
                queue.seen().await.ready.into()
            }
            Broker::Kafka => {
                let topic = kafka::TestTopic::attach(&url, name, PARTITIONS);
                let (ends, committed) = tokio::join!(topic.ends(), topic.committed());
                let partitions = ends.into_iter().zip(committed);
                partitions.map(|(end, offset)| end.abs_diff(offset)).sum()
            }
            Broker::Nats => nats::TestStream::attach(&url, name).await.left().await,
            Broker::Redis => redis::TestStream { url, key: name }.left().await,
            Broker::Sqs => sqs::TestQueue::at(&name).left().await,
        }
    }

    /// Counts all unacknowledged messages, after the consumers have exited.
    pub(crate) async fn left(&self) -> u64 {
        if self.broker != Broker::RabbitMq {
            return self.backlog().await;
        }
        let queue = rabbitmq::TestQueue::attach(&self.url, self.name.clone()).await;
        queue.left().await.into()
    }
}
