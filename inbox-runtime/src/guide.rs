// The chapters are read both in rustdoc and as Markdown files. Each file ends with link definitions that point to other
// files. `guide-links.md` defines the same labels as Rust paths, and comes first because the first definition wins.
#![doc = include_str!("../docs/guide-links.md")]
#![doc = include_str!("../docs/guide/README.md")]
// The examples need these features. Without them, the examples are shown but not tested. Test them with
// `--workspace`, which also enables sqlx's macros.
#![cfg(any(
    not(doctest),
    all(
        feature = "postgres",
        feature = "rabbitmq",
        feature = "cron",
        feature = "webhooks",
        feature = "kafka",
        feature = "nats",
        feature = "redis",
        feature = "sqs",
        feature = "prost",
        feature = "admin",
        feature = "testing"
    )
))]

#[doc = include_str!("../docs/guide-links.md")]
#[doc = include_str!("../docs/guide/01-getting-started.md")]
pub mod getting_started {}

#[doc = include_str!("../docs/guide-links.md")]
#[doc = include_str!("../docs/guide/02-handlers.md")]
pub mod handlers {}

#[doc = include_str!("../docs/guide-links.md")]
#[doc = include_str!("../docs/guide/03-testing.md")]
pub mod testing {}

// This page is also read by itself, so it has no links that need `guide-links.md`.
#[doc = include_str!("../llms.txt")]
pub mod summary {}

#[doc = include_str!("../docs/guide-links.md")]
#[doc = include_str!("../docs/guide/porting.md")]
pub mod porting {}

#[doc = include_str!("../docs/guide-links.md")]
#[doc = include_str!("../docs/guide/other-drivers.md")]
pub mod other_drivers {}

#[doc = include_str!("../docs/guide-links.md")]
#[doc = include_str!("../docs/guide/sources.md")]
pub mod sources {}

#[doc = include_str!("../docs/guide-links.md")]
#[doc = include_str!("../docs/guide/repairing-ids.md")]
pub mod repairing_ids {}

#[doc = include_str!("../docs/guide-links.md")]
#[doc = include_str!("../docs/guide/producers.md")]
pub mod producers {}

#[doc = include_str!("../docs/guide-links.md")]
#[doc = include_str!("../docs/guide/formats.md")]
pub mod formats {}

#[doc = include_str!("../docs/guide-links.md")]
#[doc = include_str!("../docs/guide/changing-messages.md")]
pub mod changing_messages {}

#[doc = include_str!("../docs/guide-links.md")]
#[doc = include_str!("../docs/guide/own-consumer-loop.md")]
pub mod own_consumer_loop {}

#[doc = include_str!("../docs/guide-links.md")]
#[doc = include_str!("../docs/guide/webhooks.md")]
pub mod webhooks {}

#[doc = include_str!("../docs/guide-links.md")]
#[doc = include_str!("../docs/guide/failures.md")]
pub mod failures {}

#[doc = include_str!("../docs/guide-links.md")]
#[doc = include_str!("../docs/guide/middleware.md")]
pub mod middleware {}

#[doc = include_str!("../docs/guide-links.md")]
#[doc = include_str!("../docs/guide/tenants.md")]
pub mod tenants {}

#[doc = include_str!("../docs/guide-links.md")]
#[doc = include_str!("../docs/guide/scaling.md")]
pub mod scaling {}

#[doc = include_str!("../docs/guide-links.md")]
#[doc = include_str!("../docs/guide/stored-mode.md")]
pub mod stored_mode {}

#[doc = include_str!("../docs/guide-links.md")]
#[doc = include_str!("../docs/guide/ordering.md")]
pub mod ordering {}

#[doc = include_str!("../docs/guide-links.md")]
#[doc = include_str!("../docs/guide/outbox.md")]
pub mod outbox {}

#[doc = include_str!("../docs/guide-links.md")]
#[doc = include_str!("../docs/guide/local-messages.md")]
pub mod local_messages {}

#[doc = include_str!("../docs/guide-links.md")]
#[doc = include_str!("../docs/guide/external-calls.md")]
pub mod external_calls {}

#[doc = include_str!("../docs/guide-links.md")]
#[doc = include_str!("../docs/guide/production.md")]
pub mod production {}

#[doc = include_str!("../docs/guide-links.md")]
#[doc = include_str!("../docs/guide/tls.md")]
pub mod tls {}

#[doc = include_str!("../docs/guide-links.md")]
#[doc = include_str!("../docs/guide/operating.md")]
pub mod operating {}

#[doc = include_str!("../docs/guide-links.md")]
#[doc = include_str!("../docs/guide/finding.md")]
pub mod finding {}

#[doc = include_str!("../docs/guide-links.md")]
#[doc = include_str!("../docs/guide/restoring.md")]
pub mod restoring {}

#[doc = include_str!("../docs/guide-links.md")]
#[doc = include_str!("../docs/guide/monitoring.md")]
pub mod monitoring {}

#[doc = include_str!("../docs/guide-links.md")]
#[doc = include_str!("../docs/guide/inbox-pattern.md")]
pub mod inbox_pattern {}

#[doc = include_str!("../docs/guide-links.md")]
#[doc = include_str!("../docs/guide/guarantee.md")]
pub mod guarantee {}

#[doc = include_str!("../docs/guide-links.md")]
#[doc = include_str!("../docs/guide/retention.md")]
pub mod retention {}

#[doc = include_str!("../docs/guide-links.md")]
#[doc = include_str!("../docs/guide/databases.md")]
pub mod databases {}

#[doc = include_str!("../docs/guide-links.md")]
#[doc = include_str!("../docs/guide/citus.md")]
pub mod citus {}

#[doc = include_str!("../docs/guide-links.md")]
#[doc = include_str!("../docs/guide/tables.md")]
pub mod tables {}

#[doc = include_str!("../docs/guide-links.md")]
#[doc = include_str!("../docs/guide/settings.md")]
pub mod settings {}

#[doc = include_str!("../docs/guide-links.md")]
#[doc = include_str!("../docs/guide/stability.md")]
pub mod stability {}

#[doc = include_str!("../docs/guide-links.md")]
#[doc = include_str!("../docs/guide/glossary.md")]
pub mod glossary {}
