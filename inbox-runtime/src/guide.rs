//! The guide: from a first handler to an inbox in production.
//!
//! 1. [Getting started](getting_started): a whole service, its producer and its test.
//! 2. [Handlers](handlers): options, routing, state, the transaction.
//! 3. [Testing](testing): duplicates, crashes and retries in a test, without a broker.
//! 4. [Sources and message ids](sources): brokers, and what makes two deliveries the same message.
//! 5. [Producers](producers): how a message gets its id and its type; one event for many services.
//! 6. [Failures](failures): retries, parking, dead letters.
//! 7. [Which way for which work](choosing): inline, stored or batch; a queue of its own; what an HTTP call costs.
//! 8. [Order and throughput](throughput): workers, ordering keys, shared transactions, batches.
//! 9. [Stored mode](stored_mode): slow handlers, order through failures, replay.
//! 10. [Retention](retention): how long a message is remembered.
//! 11. [Databases](databases): tables, durability, poolers, what differs between them.
//! 12. [Running in production](production): start, shutdown, logs, monitoring, all settings.
//! 13. [When messages are stuck](operating): the CLI, the dashboard and `Admin`.
//! 14. [Metrics and traces](monitoring): names, alerts, a dashboard for Grafana, OpenTelemetry.
//! 15. [Webhooks and idempotent endpoints](webhooks): HTTP requests as messages.
//! 16. [Outbox](outbox): publishing in the transaction, the relay, order.
//! 17. [Calls to outside services](external_calls): steps whose answers are remembered.
//! 18. [Moving in](migrating): from another library or a queue of your own, while messages flow.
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
        feature = "nats",
        feature = "dashboard",
        feature = "testing"
    )
))]

#[doc = include_str!("../docs/guide/01-getting-started.md")]
pub mod getting_started {}

#[doc = include_str!("../docs/guide/02-handlers.md")]
pub mod handlers {}

#[doc = include_str!("../docs/guide/03-testing.md")]
pub mod testing {}

#[doc = include_str!("../docs/guide/sources.md")]
pub mod sources {}

#[doc = include_str!("../docs/guide/producers.md")]
pub mod producers {}

#[doc = include_str!("../docs/guide/failures.md")]
pub mod failures {}

#[doc = include_str!("../docs/guide/choosing.md")]
pub mod choosing {}

#[doc = include_str!("../docs/guide/throughput.md")]
pub mod throughput {}

#[doc = include_str!("../docs/guide/stored-mode.md")]
pub mod stored_mode {}

#[doc = include_str!("../docs/guide/retention.md")]
pub mod retention {}

#[doc = include_str!("../docs/guide/databases.md")]
pub mod databases {}

#[doc = include_str!("../docs/guide/production.md")]
pub mod production {}

#[doc = include_str!("../docs/guide/operating.md")]
pub mod operating {}

#[doc = include_str!("../docs/guide/monitoring.md")]
pub mod monitoring {}

#[doc = include_str!("../docs/guide/webhooks.md")]
pub mod webhooks {}

#[doc = include_str!("../docs/guide/outbox.md")]
pub mod outbox {}

#[doc = include_str!("../docs/guide/external-calls.md")]
pub mod external_calls {}

#[doc = include_str!("../docs/guide/migrating.md")]
pub mod migrating {}

#[doc = include_str!("../docs/guide/glossary.md")]
pub mod glossary {}

#[doc = include_str!("../docs/guide/own-consumer-loop.md")]
pub mod own_consumer_loop {}

#[doc = include_str!("../docs/guide/guarantee.md")]
pub mod guarantee {}

#[doc = include_str!("../docs/guide/tables.md")]
pub mod tables {}

#[doc = include_str!("../docs/guide/settings.md")]
pub mod settings {}
