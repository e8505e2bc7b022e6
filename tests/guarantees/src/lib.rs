//! Support code for the guarantee tests: a database per test, a ledger that records handlers' effects, brokers, proxies
//! and a running inbox. Start with [`Sandbox`], the fixture that all tests share.
//!
//! The helpers panic if an operation fails or a wait times out, which fails the test.
//!
//! Tests that need a server are built only with the feature `servers`. They read its address from the environment,
//! which `tests/run` sets. If the server is missing, the test fails instead of being skipped. Without that feature, the
//! helpers that reach a server do not exist, so a plain `cargo test` that compiles cannot need one.

#![allow(clippy::unwrap_used, clippy::expect_used)] // Any error should fail the test.

pub mod alerts;
#[cfg(feature = "servers")]
pub mod child;
#[cfg(feature = "servers")]
pub mod citus;
#[cfg(feature = "servers")]
pub mod clock;
#[cfg(feature = "servers")]
pub mod deployment;
pub mod dispatch;
#[cfg(feature = "servers")]
pub mod http;
#[cfg(feature = "servers")]
pub mod kafka;
#[cfg(feature = "servers")]
pub mod nats;
#[cfg(feature = "servers")]
pub mod outage;
#[cfg(feature = "servers")]
pub mod proxy;
#[cfg(feature = "servers")]
pub mod rabbitmq;
#[cfg(feature = "servers")]
pub mod redis;
#[cfg(feature = "servers")]
pub mod replication;
#[cfg(feature = "servers")]
pub mod round_trips;
pub mod script;
#[cfg(feature = "servers")]
pub mod servers;
#[cfg(feature = "servers")]
pub mod settle_frames;
#[cfg(feature = "servers")]
pub mod sqs;
pub mod subscribers;
#[cfg(feature = "servers")]
pub mod tap;

mod database;
mod environment;
mod event_log;
mod guide;
mod id_rules;
mod orders;
mod running;
mod waiting;

#[cfg(feature = "servers")]
pub use database::mysql_pool;
pub use database::{
    DROP_INBOX_TABLES, FORMAT, Sandbox, TestDatabase, sqlite_pool, with_placeholders, workers,
};
#[cfg(feature = "servers")]
pub use environment::environment;
pub use environment::unique;
pub use event_log::EventLog;
pub use guide::assert_in_guide;
pub use id_rules::accept_ids;
pub use inbox_conformance::recorded;
pub use orders::{OrderPlaced, from_orders, order};
pub use running::{BuilderExt, Running};
pub use waiting::{all_acked, eventually, wait_for};
