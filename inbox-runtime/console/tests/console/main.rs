//! The CLI and the dashboard, as an operator uses them.

#![allow(clippy::unwrap_used, clippy::expect_used)] // Any error must fail the test.

mod access;
mod alerts;
mod browser;
mod cli;
mod collisions;
mod consumer;
mod dashboard;
mod erasing;
mod find;
mod incident;
mod paging;
mod partitions;
mod pooler;
mod rate_limits;
mod repair;
mod results;
mod schedules;
mod scripts;
mod tenants;

mod slow {
    mod headlines;
    mod live;
    mod tls;
}
