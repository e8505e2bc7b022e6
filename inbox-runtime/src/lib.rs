//! Exactly-once processing of at-least-once messages.
//!
//! Brokers can deliver a message more than once. This crate records each message's id in the same sqlx transaction
//! as your handler's changes, and acknowledges the message only after that transaction commits. A redelivered message
//! is recognized and skipped, so it changes the database exactly once.
//!
//! It works with PostgreSQL, MySQL, MariaDB and SQLite, and with RabbitMQ, Kafka, NATS JetStream, Redis Streams, SQS
//! and webhooks. If you are new to it, start with [Getting started](guide::getting_started) in the [`guide`].
//!
//! # Example
//!
//! Write a handler, register it, and run the inbox:
//!
//! ```no_run
//! # #[cfg(all(feature = "postgres", feature = "rabbitmq"))]
//! # mod example {
//! use inbox_runtime::brokers::{QueueKind, RabbitMq};
//! use inbox_runtime::{HandlerError, Inbox, Tx, inbox_handler, shutdown_signal};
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
//! # async fn run(pool: PgPool) -> Result<(), Box<dyn std::error::Error>> {
//! Inbox::builder(pool)
//!     .source("orders", RabbitMq::new("amqp://localhost").queue("orders").declare(QueueKind::Quorum))
//!     .register(charge::handler())
//!     .migrate_on_start()
//!     .build().await?
//!     .run_until(shutdown_signal()).await;
//! # Ok(()) }
//! # }
//! ```
//!
//! # The guarantee
//!
//! Everything that a handler does through its transaction is committed exactly once per message id, even after crashes,
//! timeouts and concurrent deliveries. The guarantee has these limits:
//!
//! - Effects outside the transaction, such as HTTP calls, can happen more than once. Make such calls in [`Steps`] with
//!   an idempotency key, and send messages with [`Tx::publish`].
//! - The producer must give each message an id, and reuse that id when it resends the message.
//! - Ids are remembered for 15 days by default. A later duplicate is processed again.
//! - A failover can lose an acknowledged message, unless replication is synchronous or you set a [`Durability`].
//!
//! See [The guarantee](guide::guarantee) for details.
//!
//! # API overview
//!
//! To write a handler:
//!
//! - [`#[inbox_handler]`](macro@inbox_handler) turns an async function into a handler.
//! - [`Tx`] is the handler's transaction.
//! - [`HandlerError`] wraps any error, and can also delay the next attempt or reject the message.
//! - [`State`], [`MessageId`], [`Headers`], [`Attempt`] and [`IdempotencyKey`] are extractors: optional parameters that
//!   provide shared state and details of the message.
//! - [`Batch`] passes many messages to one call of a handler.
//! - [`Steps`] runs calls to external services and stores their results.
//!
//! To run handlers:
//!
//! - [`InboxBuilder`] configures sources, handlers and settings. [`InboxSettings`] reads settings from a file.
//! - [`Inbox`] receives messages and runs the handlers. [`Inbox::process`] handles a message that your own code
//!   received.
//! - [`brokers`] has the sources and publishers for each broker. [`SourceConfig`] says how to read their messages.
//! - [`migrate`] creates or upgrades the inbox's tables.
//! - [`shutdown_signal`] waits for Ctrl-C or SIGTERM.
//! - [`LOG_FILTER`] is a `tracing` filter that shows the inbox's logs and silences the broker clients.
//!
//! To send messages:
//!
//! - [`Envelope`] holds a payload with its id, type and headers.
//! - [`Publish`] lets any sqlx transaction publish through the outbox.
//!
//! To test and operate a service:
//!
//! - [`TestInbox`](testing::TestInbox) runs handlers in tests, with duplicates, crashes and a simulated clock.
//! - [`Monitor`] provides counters and health checks.
//! - [`Admin`] manages dead letters, stored messages and the outbox.
//!
//! A library that only defines handlers can depend on `inbox-core` instead, which has the attribute and `Tx` but no
//! broker clients.
//!
//! # Feature flags
//!
//! Only `postgres` is enabled by default.
//!
//! | Feature | Enables |
//! |---|---|
//! | `postgres` | PostgreSQL |
//! | `mysql` | MariaDB and MySQL |
//! | `sqlite` | SQLite |
//! | `sea-orm` | [`Tx::sea_orm`]: SeaORM 2 in the handler's transaction |
//! | `prost` | [`Protobuf`]: Protocol Buffers as a handler's message |
//! | `kafka` | [`brokers::Kafka`]. Builds librdkafka from source, which needs C and C++ compilers and `make`. |
//! | `rabbitmq` | [`brokers::RabbitMq`] |
//! | `nats` | [`brokers::Nats`] |
//! | `redis` | [`brokers::Redis`] |
//! | `tls` | [TLS](guide::tls) for these four brokers. With `kafka`, it needs the OpenSSL headers and `pkg-config`. |
//! | `sqs` | [`brokers::Sqs`]. Your AWS client provides HTTP and TLS. |
//! | `cron` | [`brokers::Cron`], a source of scheduled messages |
//! | `webhooks` | [`brokers::webhooks`]: webhooks and idempotent endpoints as axum 0.8 routers |
//! | `metrics` | [Metrics](guide::monitoring) through the `metrics` facade |
//! | `dashboard` | [`Dashboard`], a web interface for operators, as an axum 0.8 router |
//! | `cli` | [The `inbox` command-line tool](guide::operating), for `cargo install` |
//! | `testing` | The [`testing`] module, for testing your handlers |
#![cfg_attr(docsrs, feature(doc_cfg))]

pub mod admin;
mod backoff;
mod barrier;
pub mod brokers;
mod config;
mod connection;
#[cfg(feature = "dashboard")]
mod console;
mod context;
mod db;
mod dispatch;
pub mod guide;
mod inbox;
mod maintenance;
mod observe;
pub mod outbox;
#[cfg(not(test))]
mod precompiled;
mod process;
mod serde_time;
mod settings;
mod signal;
mod stored;
#[cfg(feature = "testing")]
pub mod testing;
mod wording;

#[doc(inline)]
pub use admin::{Admin, AdminError};
pub use config::{BuildError, InboxBuilder, InboxSettings};
#[cfg(feature = "dashboard")]
pub use console::Dashboard;
#[cfg(feature = "cli")]
#[doc(hidden)]
pub use console::cli;
pub use db::{InboxDatabase, MigrationError};
pub use dispatch::{Outcome, ProcessError, ProcessRequest, Processor};
pub use inbox::{Inbox, ShutdownReport};
pub use maintenance::{migrate, migrate_tables, migration_sql};
pub use observe::{LOG_FILTER, Monitor};
pub use settings::{
    CircuitBreaker, Durability, Partitions, PurgePolicy, Retention, RetryPolicy, SourceConfig,
};
pub use signal::shutdown_signal;

#[doc(hidden)]
pub use inbox_core::__private;
#[cfg(feature = "prost")]
#[doc(inline)]
pub use inbox_core::Protobuf;
#[doc(inline)]
pub use inbox_core::{
    Attempt, Batch, BoxError, Envelope, ErrorAction, FailedMessage, Handled, HandlerCall,
    HandlerError, Headers, IdempotencyKey, InvalidTableNames, MessageId, Place, Publish, RawBytes,
    Response, State, Steps, TableKind, Tables, Tenant, Tx,
};

/// Traits and types for writing a broker adapter.
///
/// Implement [`Source`](adapter::Source), and test it with the `inbox-conformance` crate. Applications do not need this
/// module.
pub mod adapter {
    pub use crate::settings::IntoSourceConfig;
    #[doc(inline)]
    pub use inbox_core::{
        Assignment, BrokerInfo, Capabilities, ConsumerLimits, Deliveries, Delivery, Disposition,
        Gap, Peer, Purpose, QueueDepth, Reply, Reservation, Settle, SettleError, SettleToken,
        Source, SourceError,
    };
}

/// Traits and types for extending handlers.
///
/// Implement [`handler::Message`] for a custom payload format, [`handler::FromDelivery`] for a custom extractor, or
/// [`handler::Handler`] to write a handler without the attribute.
pub mod handler {
    #[cfg(all(
        feature = "sea-orm",
        any(feature = "postgres", feature = "sqlite", feature = "mysql")
    ))]
    #[doc(inline)]
    pub use inbox_core::SeaOrmTx;
    #[doc(inline)]
    pub use inbox_core::{
        AfterDeadLetter, BatchLimits, Batched, CallError, ConsumerName, Database, DeadLetterHook,
        DecodeBatch, DecodeError, ExtractError, FromBatch, FromDelivery, Handler, HandlerFn,
        HandlerFuture, HandlerOn, HandlerOutcome, HandlerSpec, HandlerSteps, HandlerTx, Hooks,
        IdProblem, Incoming, IntoHandlerError, InvalidConsumerName, InvalidCreatedAt,
        InvalidMessageId, InvalidTenant, InvalidTime, Isolation, Message, Middleware, Mode,
        Requirements, RetryDelays, SameDatabase, Savepoint, SharedState, SingleMessage, SqlxTx,
        StateMap, StateRequirement, StepsTx, UnreadablePayload,
    };
}

/// The health, alert and counter types that a [`Monitor`] returns, and the trait for trace propagation.
pub mod monitor {
    pub use crate::observe::{
        Alert, AlertKind, Condition, Counts, Health, Propagator, RelayStatus, Subject,
    };
}

// The attribute's documentation links to these names at the crate root.
#[cfg(doc)]
use handler::{Batched, FromBatch, FromDelivery, HandlerFn, Message};

#[doc(inline)]
#[doc = include_str!("../docs/attribute.md")]
pub use inbox_macros::inbox_handler_runtime as inbox_handler;
