// The chapters are read both in rustdoc and as Markdown files. Each file ends with link definitions that point to other
// files. `guide-links.md` defines the same labels as Rust paths, and comes first because the first definition wins.
// The pages in `docs/reference` work in the same way, but are included by the items that they describe.
#![doc = include_str!("../docs/guide-links.md")]
#![doc = include_str!("../docs/guide/README.md")]
// The examples need these features. Without them, the examples are shown but not tested. Test them with
// `--workspace`, which also enables sqlx's macros.
#![cfg(any(
    not(doctest),
    all(
        feature = "postgres",
        feature = "mysql",
        feature = "rabbitmq",
        feature = "kafka",
        feature = "nats",
        feature = "prost",
        feature = "admin",
        feature = "testing"
    )
))]

#[doc = include_str!("../docs/guide-links.md")]
#[doc = include_str!("../docs/guide/getting-started.md")]
pub mod getting_started {}

#[doc = include_str!("../docs/guide-links.md")]
#[doc = include_str!("../docs/guide/guarantee.md")]
pub mod guarantee {}

#[doc = include_str!("../docs/guide-links.md")]
#[doc = include_str!("../docs/guide/checklist.md")]
pub mod checklist {}

// This page is also read by itself, so it has no links that need `guide-links.md`.
#[doc = include_str!("../llms.txt")]
pub mod summary {}

#[doc = include_str!("../docs/guide-links.md")]
#[doc = include_str!("../docs/guide/inbox-pattern.md")]
pub mod inbox_pattern {}

#[doc = include_str!("../docs/guide-links.md")]
#[doc = include_str!("../docs/guide/handlers.md")]
pub mod handlers {}

#[doc = include_str!("../docs/guide-links.md")]
#[doc = include_str!("../docs/guide/testing.md")]
pub mod testing {}

#[doc = include_str!("../docs/guide-links.md")]
#[doc = include_str!("../docs/guide/porting.md")]
pub mod porting {}

#[doc = include_str!("../docs/guide-links.md")]
#[doc = include_str!("../docs/guide/sources.md")]
pub mod sources {}

#[doc = include_str!("../docs/guide-links.md")]
#[doc = include_str!("../docs/guide/formats.md")]
pub mod formats {}

#[doc = include_str!("../docs/guide-links.md")]
#[doc = include_str!("../docs/guide/failures.md")]
pub mod failures {}

#[doc = include_str!("../docs/guide-links.md")]
#[doc = include_str!("../docs/guide/ordering.md")]
pub mod ordering {}

#[doc = include_str!("../docs/guide-links.md")]
#[doc = include_str!("../docs/guide/stored-mode.md")]
pub mod stored_mode {}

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
#[doc = include_str!("../docs/guide/tenants.md")]
pub mod tenants {}

#[doc = include_str!("../docs/guide-links.md")]
#[doc = include_str!("../docs/guide/scaling.md")]
pub mod scaling {}

#[doc = include_str!("../docs/guide-links.md")]
#[doc = include_str!("../docs/guide/retention.md")]
pub mod retention {}

#[doc = include_str!("../docs/guide-links.md")]
#[doc = include_str!("../docs/guide/databases.md")]
pub mod databases {}

#[doc = include_str!("../docs/guide-links.md")]
#[doc = include_str!("../docs/guide/deploying.md")]
pub mod deploying {}

#[doc = include_str!("../docs/guide-links.md")]
#[doc = include_str!("../docs/guide/monitoring.md")]
pub mod monitoring {}

#[doc = include_str!("../docs/guide-links.md")]
#[doc = include_str!("../docs/guide/operating.md")]
pub mod operating {}

#[doc = include_str!("../docs/guide-links.md")]
#[doc = include_str!("../docs/runbooks/finding.md")]
pub mod finding {}

#[doc = include_str!("../docs/guide-links.md")]
#[doc = include_str!("../docs/runbooks/forcing.md")]
pub mod forcing {}

#[doc = include_str!("../docs/guide-links.md")]
#[doc = include_str!("../docs/runbooks/repairing-ids.md")]
pub mod repairing_ids {}

#[doc = include_str!("../docs/guide-links.md")]
#[doc = include_str!("../docs/runbooks/renaming.md")]
pub mod renaming {}

#[doc = include_str!("../docs/guide-links.md")]
#[doc = include_str!("../docs/runbooks/moving-jobs.md")]
pub mod moving_jobs {}

#[doc = include_str!("../docs/guide-links.md")]
#[doc = include_str!("../docs/runbooks/resending.md")]
pub mod resending {}

#[doc = include_str!("../docs/guide-links.md")]
#[doc = include_str!("../docs/runbooks/restoring.md")]
pub mod restoring {}

#[doc = include_str!("../docs/guide-links.md")]
#[doc = include_str!("../docs/runbooks/moving-tables.md")]
pub mod moving_tables {}

#[doc = include_str!("../docs/guide-links.md")]
#[doc = include_str!("../docs/runbooks/jetstream.md")]
pub mod jetstream {}

#[doc = include_str!("../docs/guide-links.md")]
#[doc = include_str!("../docs/runbooks/clock-changes.md")]
pub mod clock_changes {}
