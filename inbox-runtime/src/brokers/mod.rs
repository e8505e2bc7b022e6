//! Adapters for message brokers and other sources of messages.
//!
//! | module | feature | use it for |
//! |---|---|---|
//! | `memory` | `testing` | tests and examples |
//! | `cron` | `cron` | scheduled work, without a broker |
//! | `kafka` | `kafka` | Apache Kafka consumer groups |
//! | `nats` | `nats` | JetStream consumers on NATS 2.9 or newer |
//! | `rabbitmq` | `rabbitmq` | RabbitMQ classic and quorum queues (AMQP 0-9-1) |
//! | `redis` | `redis` | Redis Streams consumer groups on Redis 7 or newer, or Valkey |
//! | `sqs` | `sqs` | Amazon SQS standard and FIFO queues, including those subscribed to SNS |
//! | `webhooks` | `webhooks` | webhooks, in your own axum server |
//!
//! Each broker type creates sources, and a [`Publisher`] for [producers](crate::guide::outbox#writing-a-producer) and
//! the relay. To write your own adapter, see [`adapter`](crate::adapter).
//!
#![doc = include_str!("../../docs/guide-links.md")]
#![cfg_attr(
    any(
        not(doctest),
        all(feature = "postgres", feature = "tls", feature = "rabbitmq", feature = "kafka", feature = "nats")
    ),
    doc = include_str!("../../docs/reference/connections.md")
)]

// Each adapter is a folder with the same files: `broker`, `source`, `assignment`, `message`, `publisher`. See
// `docs/adapters.md` to add one.
mod common;
#[cfg(feature = "cron")]
pub mod cron;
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
pub mod kafka;
#[cfg(any(test, feature = "testing"))]
#[cfg_attr(docsrs, doc(cfg(feature = "testing")))]
pub mod memory;
#[cfg(feature = "nats")]
pub mod nats;
#[cfg(any(feature = "nats", feature = "redis", feature = "sqs"))]
mod pull;
pub(crate) mod queue_name;
#[cfg(feature = "rabbitmq")]
pub mod rabbitmq;
#[cfg(feature = "redis")]
pub mod redis;
#[cfg(feature = "sqs")]
pub mod sqs;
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

#[doc(inline)]
pub use inbox_core::adapter::{PublishError, Publisher};
#[cfg(any(
    feature = "kafka",
    feature = "nats",
    feature = "rabbitmq",
    feature = "redis"
))]
pub use {endpoint::Endpoint, tls::Tls};
