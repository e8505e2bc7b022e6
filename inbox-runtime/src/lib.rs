//! Exactly-once processing of at-least-once messages: a message that a broker delivers any number of times
//! changes the database once, and is acknowledged only when that change is durable.
//!
//! Annotate an async function, register it, run. The [`guide`] has [a whole service](guide::getting_started) to copy.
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
//! # The twenty names that an application needs
//!
//! | to write a handler | |
//! |---|---|
//! | [`#[inbox_handler]`](macro@inbox_handler) | Makes a handler of an async function. |
//! | [`Tx`] | Its transaction, in which the message's id is recorded already. |
//! | [`HandlerError`] | What `?` makes of any error; it can also ask for a delay, or reject the message. |
//! | [`State`] | A parameter with a value that you gave to the builder, such as a client. |
//! | [`MessageId`] | A parameter with the id that the producer gave the message. |
//! | [`Attempt`] | A parameter that says how often the message was tried. |
//! | [`IdempotencyKey`] | A parameter with a key for other services that is the same for every attempt. |
//! | [`Batch`] | In place of the message: many of them, for one call. |
//! | [`Steps`] | In place of the transaction: calls to other services, whose answers are remembered. |
//!
//! | to run it | |
//! |---|---|
//! | [`Inbox`] | Receives messages and runs the handlers, or [processes](Inbox::process) one message that you pass to it. |
//! | [`InboxBuilder`] | Takes sources, handlers and settings, and reports all that is wrong with them at once. |
//! | [`brokers`] | Makes the sources and publishers: RabbitMQ, Kafka, NATS, SQS, Redis, webhooks. |
//! | [`migrate`] | Creates or upgrades the inbox's tables. |
//! | [`shutdown_signal`] | Waits for Ctrl-C or SIGTERM. |
//! | [`LOG_FILTER`] | Shows the inbox's log without the noise of the clients below it. |
//!
//! | to send, test and look after it | |
//! |---|---|
//! | [`Envelope`] | A message with its id, type and headers, as a producer sends it. |
//! | [`Publish`] | Lets any transaction of sqlx publish through the outbox, as [`Tx::publish`] does. |
//! | [`TestInbox`](testing::TestInbox) | Runs your handlers in a test, with duplicates, crashes and a clock that you move. |
//! | [`Monitor`] | Counts outcomes, and says whether the inbox is ready or needs attention. |
//! | [`Admin`] | Lists, replays and discards dead letters, and manages stored messages and the outbox. |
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
//! | `metrics` | no | [metrics](guide::monitoring), through the `metrics` facade |
//! | `dashboard` | no | [`Dashboard`]: a page for operators, as a router of axum 0.8 |
//! | `cli` | no | [the program `inbox`](guide::operating), for `cargo install` |
//! | `testing` | no | [`testing`]: a kit for the tests of your handlers |
#![cfg_attr(docsrs, feature(doc_cfg))]

pub mod admin;
mod backoff;
pub mod brokers;
mod config;
mod connection;
#[cfg(feature = "dashboard")]
mod console;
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
mod settings;
mod signal;
mod stored;
#[cfg(feature = "testing")]
pub mod testing;
mod wording;

#[doc(inline)]
pub use admin::{Admin, AdminError};
pub use config::{BuildError, InboxBuilder};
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
pub use settings::{CircuitBreaker, PurgePolicy, Retention, RetryPolicy};
pub use signal::shutdown_signal;

#[doc(hidden)]
pub use inbox_core::__private;
#[doc(inline)]
pub use inbox_core::{
    Attempt, Batch, BoxError, Envelope, HandlerError, Headers, IdempotencyKey, InvalidTableNames,
    MessageId, Publish, Response, State, Steps, TableKind, Tables, Tx,
};

/// For authors of an adapter to another broker: implement [`Source`](adapter::Source), and test it with
/// the `inbox-conformance` crate. An application needs none of this.
pub mod adapter {
    #[doc(inline)]
    pub use inbox_core::{
        Assignment, BrokerInfo, Capabilities, ConsumerLimits, Deliveries, Delivery, Disposition,
        Peer, Reply, Reservation, Settle, SettleError, SettleToken, Source, SourceError,
    };
}

/// What lies beneath the attribute: for a decoder ([`handler::Message`]), an extractor
/// ([`handler::FromDelivery`]) or a whole [`handler::Handler`] of your own.
pub mod handler {
    #[doc(inline)]
    pub use inbox_core::{
        BatchLimits, Batched, CallError, ConsumerName, Database, DecodeError, ExtractError,
        FromBatch, FromDelivery, Handler, HandlerFn, HandlerFuture, HandlerOn, HandlerOutcome,
        HandlerSpec, HandlerSteps, HandlerTx, IdFrom, IdProblem, Incoming, IntoHandlerError,
        InvalidConsumerName, InvalidMessageId, InvalidTime, Isolation, Message, Messages, Mode,
        NotBefore, OnDeadLetter, OrderBy, Requirements, RetryDelays, SameDatabase, Savepoint,
        SharedState, SingleMessage, StateMap, StateRequirement, StepsTx, UnreadablePayload,
    };
}

/// What a [`Monitor`] answers, and what carries traces.
pub mod monitor {
    pub use crate::observe::{Condition, Counts, Health, Propagator, RelayStatus};
}

// The attribute's page is shared with the core, which has these at its root.
#[cfg(doc)]
use handler::{Batched, FromBatch, FromDelivery, HandlerFn, Message};

#[doc(inline)]
#[doc = include_str!("../docs/inbox_handler.md")]
pub use inbox_macros::inbox_handler_runtime as inbox_handler;
