//! Exactly-once processing of at-least-once messages, with the [transactional inbox](guide::inbox_pattern) pattern,
//! also known as the idempotent consumer.
//!
//! Brokers can deliver a message more than once. This crate records each message's id in the same sqlx transaction
//! as your handler's changes. A redelivered message is recognized and skipped, so it changes the database exactly once.
//! A message is acknowledged after that transaction commits, or after the message itself was saved in your database,
//! to run later or as a dead letter.
//!
//! It works with PostgreSQL, MySQL, MariaDB and SQLite, and with RabbitMQ, Kafka, NATS JetStream, Redis Streams, SQS
//! and webhooks. If you are new to it, start with [Getting started](guide::getting_started) in the [`guide`],
//! and go through the [production checklist](guide::checklist) before you deploy.
//! The package's [`llms.txt`](guide::summary) has the rules and the common tasks on one page.
//!
//! # Example
//!
//! Write a handler, register it, and run the inbox:
//!
//! ```no_run
//! # #[cfg(all(feature = "postgres", feature = "rabbitmq"))]
//! # mod example {
//! use inbox_runtime::brokers::rabbitmq::{QueueKind, RabbitMq};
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
//! - A failover can lose an acknowledged message, unless replication is synchronous or you set a
//!   [`Durability`](config::Durability).
//!
//! See [The guarantee](guide::guarantee) for details, and [Stability](#stability) for what an upgrade keeps.
//!
//! # API overview
//!
//! To write a handler:
//!
//! - [`#[inbox_handler]`](macro@inbox_handler) turns an async function into a handler.
//! - [`Tx`] is the handler's transaction.
//! - [`HandlerError`] wraps any error, and can also delay the next attempt or reject the message.
//! - [`State`], [`MessageId`] and the types in [`extract`] are optional parameters that provide shared state and
//!   details of the message.
//! - [`Batch`] passes many messages to one call of a handler.
//! - [`Steps`] runs calls to external services and stores their results.
//! - [`handler`] has options and hooks, and [`middleware`] wraps handlers, as [`InboxBuilder::middleware`] shows.
//!
//! To run handlers:
//!
//! - [`InboxBuilder`] configures sources, handlers and settings. [`config`] has its policies, and reads files.
//! - [`Inbox`] receives messages and runs the handlers. [`Inbox::process`] handles a message that your own code
//!   received.
//! - [`brokers`] has the sources and publishers for each broker. [`SourceConfig`] says how to read their messages.
//! - [`migrate`] creates or upgrades the inbox's tables. [`schema`] changes their names.
//! - [`shutdown_signal`] waits for Ctrl-C or SIGTERM.
//! - [`LOG_FILTER`] is a `tracing` filter that shows the inbox's logs and silences the broker clients.
//!
//! To send messages:
//!
//! - [`Envelope`] holds a payload with its id, type and headers.
//! - [`Publish`](outbox::Publish) lets any sqlx transaction publish through the outbox.
//!
//! To test and operate a service:
//!
//! - [`TestInbox`](testing::TestInbox) runs handlers in tests, with duplicates, crashes and a simulated clock.
//! - [`Monitor`](monitor::Monitor) provides counters and health checks.
//! - [`Admin`](admin::Admin) manages dead letters, waiting messages and the outbox. The `inbox-console` crate builds
//!   [a CLI and a dashboard](guide::operating) on it.
//!
//! Handlers that use diesel-async, tokio-postgres or an older sqlx need [the `inbox-lend`
//! crate](https://docs.rs/inbox-lend).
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
//! | `prost` | [`Protobuf`](extract::Protobuf): Protocol Buffers as a handler's message |
//! | `kafka` | [`brokers::kafka`]. Builds librdkafka from source, which needs C and C++ compilers and `make`. |
//! | `rabbitmq` | [`brokers::rabbitmq`] |
//! | `nats` | [`brokers::nats`] |
//! | `redis` | [`brokers::redis`] |
//! | `tls` | [TLS](brokers#tls) for these four brokers. With `kafka`, it needs the OpenSSL headers and `pkg-config`. |
//! | `sqs` | [`brokers::sqs`]. Your AWS client provides HTTP and TLS. |
//! | `cron` | [`brokers::cron`], a source of scheduled messages |
//! | `webhooks` | [`brokers::webhooks`]: webhooks as axum 0.8 routers |
//! | `metrics` | [Metrics](monitor#exporting-metrics) through the `metrics` facade |
//! | `admin` | The [`admin`] module and [`Inbox::admin`], for your own operator tools |
//! | `testing` | The [`testing`] module and [`brokers::memory`], for testing your handlers |
//!
#![doc = include_str!("../docs/guide-links.md")]
#![doc = include_str!("../docs/reference/stability.md")]
#![cfg_attr(docsrs, feature(doc_cfg))]
// `Admin` reads the reports and records that the other modules define.
#![cfg_attr(
    not(feature = "admin"),
    allow(dead_code, unreachable_pub, unused_imports)
)]

#[cfg(feature = "admin")]
pub mod admin;
mod backoff;
mod barrier;
pub mod brokers;
mod builder;
mod connection;
mod context;
mod db;
mod direct;
mod dispatch;
pub mod guide;
mod inbox;
mod log_limit;
mod log_mask;
mod maintenance;
mod observe;
mod one_or_many;
mod origin;
pub mod outbox;
#[cfg(not(test))]
mod precompiled;
mod process;
mod registry;
mod reports;
mod routing;
mod serde_time;
mod settings;
mod signal;
mod sources;
mod stored;
mod task;
#[cfg(feature = "testing")]
pub mod testing;
mod wording;

pub use builder::InboxBuilder;
pub use db::InboxDatabase;
pub use direct::{Outcome, ProcessError, ProcessRequest, Processor};
pub use inbox::Inbox;
pub use maintenance::migrate;
pub use observe::LOG_FILTER;
pub use settings::SourceConfig;
pub use signal::shutdown_signal;

#[doc(hidden)]
pub use inbox_core::{__internal, __private};
#[doc(inline)]
pub use inbox_core::{
    Batch, BoxError, Envelope, HandlerError, MessageId, Place, State, Steps, Tx, extract, handler,
    middleware,
};

/// Traits and types for writing a broker adapter.
///
/// Implement [`Source`](adapter::Source), and test it with the `inbox-conformance` crate. Applications do not need this
/// module.
pub mod adapter {
    pub use crate::settings::IntoSourceConfig;
    #[doc(inline)]
    pub use inbox_core::adapter::{
        Assignment, BrokerInfo, Capabilities, ConsumerLimits, Deliveries, Delivery, Disposition,
        Gap, Log, LogPosition, Peer, PublishRisk, Purpose, QueueDepth, Reservation, Settle,
        SettleError, SettleToken, Source, SourceError,
    };
}

/// The policies and settings that an [`InboxBuilder`] takes, and the error of building an inbox.
///
#[doc = include_str!("../docs/guide-links.md")]
#[cfg_attr(any(not(doctest), feature = "postgres"), doc = include_str!("../docs/reference/settings.md"))]
pub mod config {
    pub use crate::builder::{BuildError, InboxSettings};
    pub use crate::one_or_many::OneOrMany;
    pub use crate::settings::{
        CircuitBreaker, Durability, Partitions, PurgePolicy, Rate, Retention, RetryPolicy,
    };
    pub use crate::wording::parse_duration;
}

/// Counters, health checks, alerts and trace propagation. Start with [`Monitor`](monitor::Monitor).
///
#[doc = include_str!("../docs/guide-links.md")]
#[doc = include_str!("../docs/reference/metrics.md")]
pub mod monitor {
    pub use crate::inbox::ShutdownReport;
    pub use crate::observe::{
        Alert, AlertDetail, AlertKind, Condition, Counts, Health, Monitor, Propagator, RelayStatus,
        Subject,
    };
}

/// The names and migrations of the inbox's tables. To create them with the default names, call [`migrate`].
///
#[doc = include_str!("../docs/guide-links.md")]
#[doc = include_str!("../docs/reference/tables.md")]
///
#[cfg_attr(any(not(doctest), feature = "postgres"), doc = include_str!("../docs/reference/citus.md"))]
pub mod schema {
    pub use crate::db::MigrationError;
    pub use crate::maintenance::{migrate_tables, migration_sql};
    #[doc(inline)]
    pub use inbox_core::schema::{InvalidTableNames, TableKind, Tables};
}

#[doc(inline)]
#[doc = include_str!("../docs/attribute.md")]
pub use inbox_macros::inbox_handler_runtime as inbox_handler;
