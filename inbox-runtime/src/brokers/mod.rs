//! Where messages come from: one adapter per broker, each behind a feature of its own name.
//!
//! | adapter | feature | for |
//! |---|---|---|
//! | [`MemoryBroker`] | always there | tests, examples, queues that may die with the process |
//! | `Cron` | `cron` | work by the clock: the ticks of a schedule, without any broker |
//! | `Kafka` | `kafka` | Apache Kafka, as a member of a consumer group |
//! | `Nats` | `nats` | JetStream consumers of a NATS server, 2.9 or newer |
//! | `RabbitMq` | `rabbitmq` | RabbitMQ, classic and quorum queues (AMQP 0-9-1) |
//! | `Redis` | `redis` | consumer groups of Redis Streams: Redis 7 or newer, Valkey |
//! | `Sqs` | `sqs` | Amazon SQS, standard and FIFO queues, also behind SNS |
//! | `webhooks::Webhook` | `webhooks` | HTTP requests: webhooks, and idempotent endpoints of your own API |
//!
//! Each broker makes sources, and a [`Publisher`] for [producers](crate::guide::producers) and the relay. To write an
//! adapter of your own, see [`adapter`](crate::adapter).

// Each adapter is a folder with the same files: `broker`, `source`, `assignment`, `message`, `publisher`. See
// `docs/adapters.md` to add one.
mod common;
#[cfg(feature = "cron")]
mod cron;
#[cfg(any(
    feature = "kafka",
    feature = "nats",
    feature = "rabbitmq",
    feature = "redis"
))]
mod endpoint;
#[cfg(feature = "kafka")]
mod kafka;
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
#[cfg(feature = "webhooks")]
#[cfg_attr(docsrs, doc(cfg(feature = "webhooks")))]
pub mod webhooks;

#[cfg(feature = "cron")]
#[cfg_attr(docsrs, doc(cfg(feature = "cron")))]
pub use cron::{Cron, Tick};
#[cfg(any(
    feature = "kafka",
    feature = "nats",
    feature = "rabbitmq",
    feature = "redis"
))]
pub use endpoint::Endpoint;
#[doc(inline)]
pub use inbox_core::{IdSource, PublishError, Publisher};
#[cfg(feature = "kafka")]
#[cfg_attr(docsrs, doc(cfg(feature = "kafka")))]
pub use kafka::{Kafka, KafkaPublisher, KafkaSource};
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
