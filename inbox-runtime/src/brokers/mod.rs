//! Adapters for message brokers and other sources of messages.
//!
//! | adapter | feature | use it for |
//! |---|---|---|
//! | [`MemoryBroker`] | `testing` | tests and examples |
//! | `Cron` | `cron` | scheduled work, without a broker |
//! | `Kafka` | `kafka` | Apache Kafka consumer groups |
//! | `Nats` | `nats` | JetStream consumers on NATS 2.9 or newer |
//! | `RabbitMq` | `rabbitmq` | RabbitMQ classic and quorum queues (AMQP 0-9-1) |
//! | `Redis` | `redis` | Redis Streams consumer groups on Redis 7 or newer, or Valkey |
//! | `Sqs` | `sqs` | Amazon SQS standard and FIFO queues, including those subscribed to SNS |
//! | `webhooks::Webhook` | `webhooks` | webhooks, and idempotent endpoints in your own HTTP API |
//!
//! Each broker type creates sources, and a [`Publisher`] for [producers](crate::guide::producers) and the relay. To
//! write your own adapter, see [`adapter`](crate::adapter).

// Each adapter is a folder with the same files: `broker`, `source`, `assignment`, `message`, `publisher`. See
// `docs/adapters.md` to add one.
mod common;
#[cfg(feature = "cron")]
mod cron;
#[cfg(test)]
#[allow(dead_code)] // Only optional adapters use it.
mod damage;
#[cfg(any(
    feature = "kafka",
    feature = "nats",
    feature = "rabbitmq",
    feature = "redis"
))]
mod endpoint;
#[cfg(feature = "kafka")]
mod kafka;
#[cfg(any(test, feature = "testing"))]
mod memory;
#[cfg(feature = "nats")]
mod nats;
#[cfg(any(feature = "nats", feature = "redis", feature = "sqs"))]
mod pull;
#[cfg(feature = "rabbitmq")]
mod rabbitmq;
#[cfg(feature = "redis")]
mod redis;
#[cfg(feature = "sqs")]
mod sqs;
#[cfg(any(
    feature = "kafka",
    feature = "nats",
    feature = "rabbitmq",
    feature = "redis"
))]
mod tls;
#[cfg(feature = "webhooks")]
#[cfg_attr(docsrs, doc(cfg(feature = "webhooks")))]
pub mod webhooks;

#[cfg(feature = "cron")]
#[cfg_attr(docsrs, doc(cfg(feature = "cron")))]
pub use cron::{Cron, Tick};
#[doc(inline)]
pub use inbox_core::{PublishError, Publisher};
#[cfg(feature = "kafka")]
#[cfg_attr(docsrs, doc(cfg(feature = "kafka")))]
pub use kafka::{Kafka, KafkaPublisher, KafkaSource};
#[cfg(any(test, feature = "testing"))]
pub use memory::{Effect, LostAck, MemoryBroker, MemorySource, QueueState, Settled};
#[cfg(feature = "nats")]
#[cfg_attr(docsrs, doc(cfg(feature = "nats")))]
pub use nats::{ConsumerDeclaration, DeliverFrom, JetStreamPublisher, JetStreamSource, Nats};
#[cfg(feature = "rabbitmq")]
#[cfg_attr(docsrs, doc(cfg(feature = "rabbitmq")))]
pub use rabbitmq::{
    Argument, Declaration, ExchangeKind, QueueKind, RabbitMq, RabbitMqPublisher, RabbitMqSource,
};
#[cfg(feature = "redis")]
#[cfg_attr(docsrs, doc(cfg(feature = "redis")))]
pub use redis::{Redis, RedisPublisher, RedisSource};
#[cfg(feature = "sqs")]
#[cfg_attr(docsrs, doc(cfg(feature = "sqs")))]
pub use sqs::{Sqs, SqsPublisher, SqsSource};
#[cfg(any(
    feature = "kafka",
    feature = "nats",
    feature = "rabbitmq",
    feature = "redis"
))]
pub use {endpoint::Endpoint, tls::Tls};
