//! Exactly-once processing of at-least-once messages: a message that a broker delivers any number of times
//! changes the database once, and is acknowledged only when that change is durable.
//!
//! The [`guide`] leads from a first handler to production. In short: annotate an async function, register it, run.
//!
//! ```no_run
//! # #[cfg(all(feature = "postgres", feature = "rabbitmq"))]
//! # mod example {
//! use inbox_runtime::brokers::RabbitMq;
//! use inbox_runtime::{HandlerError, Inbox, Tx, inbox_handler};
//! use sqlx::{PgPool, Postgres};
//!
//! #[derive(serde::Deserialize)]
//! struct OrderPlaced { account: String, amount_cents: i64 }
//!
//! /// Charges the customer once per order.
//! #[inbox_handler(consumer = "billing")]
//! async fn charge(order: OrderPlaced, tx: &mut Tx<Postgres>) -> Result<(), HandlerError> {
//!     sqlx::query("UPDATE accounts SET balance = balance - $1 WHERE id = $2")
//!         .bind(order.amount_cents).bind(&order.account)
//!         .execute(&mut *tx).await?;
//!     Ok(())
//! }
//!
//! # async fn shutdown_signal() {}
//! # async fn run() -> Result<(), Box<dyn std::error::Error>> {
//! let pool = PgPool::connect("postgres://localhost/app").await?;
//! Inbox::builder(pool)
//!     .source("orders", RabbitMq::new("amqp://localhost").queue("orders"))
//!     .register(charge::handler())
//!     .migrate_on_start()
//!     .build().await?
//!     .run_until(shutdown_signal()).await;
//! # Ok(()) }
//! # }
//! ```
//!
//! # What is promised, and what is not
//!
//! The claim of (consumer, message id) and everything that the handler does through its transaction are
//! committed together or not at all; the delivery is acked after that commit. Whatever crashes, times out,
//! reconnects or races, the answer is "delivered again" or "already done". What a handler does outside its
//! transaction (a call to another service) can happen more than once: make such calls in [`Steps`], with
//! their [`IdempotencyKey`], and send messages with [`Tx::publish`]. "Durable" means as durable as the database: an asynchronous failover can lose a commit
//! after its message was acked, and no inbox can repair that.
//!
//! # Features
//!
//! | feature | default | what it adds |
//! |---|---|---|
//! | `postgres` | yes | PostgreSQL |
//! | `mysql` | no | MariaDB and MySQL |
//! | `sqlite` | no | SQLite, with one worker per file |
//! | `kafka` | no | [`brokers::Kafka`]; builds librdkafka from its source, with a C and a C++ compiler and `make` |
//! | `kafka-ssl` | no | encryption and SASL for it; needs OpenSSL's headers and `pkg-config` |
//! | `rabbitmq` | no | [`brokers::RabbitMq`] |
//! | `nats` | no | [`brokers::Nats`], without encryption |
//! | `nats-tls` | no | encrypted connections to NATS, with the `ring` provider of rustls |
//! | `redis` | no | [`brokers::Redis`], without encryption |
//! | `redis-tls` | no | encrypted connections to Redis, with rustls |
//! | `sqs` | no | [`brokers::Sqs`]; HTTP and encryption come with your client |
//! | `cron` | no | [`brokers::Cron`]: the ticks of a schedule as messages |
//! | `webhooks` | no | [`brokers::webhooks`]: webhooks and idempotent endpoints, as routers of axum 0.8 |
//! | `testing` | no | [`testing`]: stop or observe the path at each numbered step |
//! | `conformance` | no | [`testing::conformance`]: the suite that every broker adapter must pass |
#![cfg_attr(docsrs, feature(doc_cfg))]

pub mod brokers;
mod configure;
mod connection;
pub mod guide;
mod inbox;
mod model;
mod observe;
mod operate;
mod process;
mod receive;
mod relay;
mod signal;
#[cfg(feature = "testing")]
pub mod testing;
mod wait;

pub use configure::{BuildError, InboxBuilder};
pub use inbox::{Inbox, Stopped};
pub use model::{RelayPolicy, RetryPolicy};
pub use observe::{Condition, Counts, Health, LOG_FILTER, Monitor, RelayStatus};
pub use operate::{
    OperatorError, PurgePolicy, dead_letters, migrate, migrate_tables, outbox, stored,
};
pub use signal::shutdown_signal;

#[doc(hidden)]
pub use inbox_core::__private;
#[doc(no_inline)]
pub use inbox_core::{
    Answer, Assignment, Attempt, Batch, BatchLimits, Batched, BoxError, CAUSATION_ID, CallError,
    Capabilities, ConsumerName, DecodeError, Deliveries, Delivery, Envelope, ExtractError,
    FromBatch, FromDelivery, Handler, HandlerError, HandlerFn, HandlerFuture, HandlerOn,
    HandlerOutcome, HandlerSpec, HandlerSteps, HandlerTx, Headers, IdFrom, IdSource,
    IdempotencyKey, InboxDatabase, Incoming, InvalidTime, Isolation, Learned, Message, MessageId,
    Messages, MigrationError, Mode, Needs, NotBefore, OnDeadLetter, OrderBy, Peer, Publish,
    PublishError, Publisher, Publishing, Reply, Requirements, Reservation, RetryDelays,
    SameDatabase, Savepoint, Settle, SettleError, SettleToken, SharedState, SingleMessage, Source,
    SourceError, State, StateMap, Steps, StepsTx, Tables, Tx, UnreadablePayload, Verdict,
};

#[doc(inline)]
#[doc = include_str!("../docs/inbox_handler.md")]
pub use inbox_macros::inbox_handler_runtime as inbox_handler;

/// The example of the README compiles.
#[cfg(all(doctest, feature = "postgres", feature = "rabbitmq"))]
#[doc = include_str!("../../README.md")]
mod readme {}
