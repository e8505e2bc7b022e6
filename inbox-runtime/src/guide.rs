//! The guide: from a first handler to an inbox in production.
//!
//! 1. [Getting started](getting_started): dependencies, a handler, a running inbox, a test.
//! 2. [Handlers](handlers): routing, state, calls to other services.
//! 3. [Sources and message ids](sources): brokers, and what makes two deliveries the same message.
//! 4. [Failures](failures): retries, parking, dead letters.
//! 5. [Order and throughput](throughput): workers, ordering keys, shared transactions, batches.
//! 6. [Stored mode](stored_mode): slow handlers, order through failures, replay.
//! 7. [Retention](retention): how long a message is remembered.
//! 8. [Databases](databases): tables, durability, poolers, what differs between them.
//! 9. [Running in production](production): start, shutdown, monitoring, all settings.
//! 10. [Webhooks and idempotent endpoints](webhooks): HTTP requests as messages.
//! 11. [Outbox](outbox): publishing in the transaction, the relay, order.
//! 12. [Calls to outside services](outside_calls): steps whose answers are remembered.
//!
//! The [glossary] explains the words.

// The examples need these features; without them they are shown but not tested.
#![cfg(any(
    not(doctest),
    all(
        feature = "postgres",
        feature = "rabbitmq",
        feature = "cron",
        feature = "webhooks",
        feature = "kafka",
        feature = "nats"
    )
))]

#[doc = include_str!("../docs/guide/1-getting-started.md")]
pub mod getting_started {}

#[doc = include_str!("../docs/guide/2-handlers.md")]
pub mod handlers {}

#[doc = include_str!("../docs/guide/3-sources.md")]
pub mod sources {}

#[doc = include_str!("../docs/guide/4-failures.md")]
pub mod failures {}

#[doc = include_str!("../docs/guide/5-throughput.md")]
pub mod throughput {}

#[doc = include_str!("../docs/guide/6-stored-mode.md")]
pub mod stored_mode {}

#[doc = include_str!("../docs/guide/7-retention.md")]
pub mod retention {}

#[doc = include_str!("../docs/guide/8-databases.md")]
pub mod databases {}

#[doc = include_str!("../docs/guide/9-production.md")]
pub mod production {}

#[doc = include_str!("../docs/guide/10-webhooks.md")]
pub mod webhooks {}

#[doc = include_str!("../docs/guide/11-outbox.md")]
pub mod outbox {}

#[doc = include_str!("../docs/guide/12-outside-calls.md")]
pub mod outside_calls {}

#[doc = include_str!("../docs/guide/glossary.md")]
pub mod glossary {}
