//! What the guarantee tests share: a database of their own for each test, the ledger that business rows are
//! asserted on, and a running inbox that can be stopped.
//!
//! Servers come from the environment (`tests/run` starts them). A missing one is a failure, never a skip.

#![allow(clippy::unwrap_used, clippy::expect_used)] // What goes wrong here has to fail the test.

pub mod child;
pub mod clock;
pub mod dispatch;
pub mod http;
pub mod kafka;
pub mod nats;
pub mod outage;
pub mod proxy;
pub mod rabbitmq;
pub mod redis;
pub mod round_trips;
pub mod script;
pub mod servers;
pub mod settle_frames;
pub mod sqs;
pub mod tap;

mod database;
mod environment;
mod event_log;
mod orders;
mod running;
mod waiting;

pub use database::{
    DROP_INBOX_TABLES, Sandbox, TestDatabase, mysql_pool, sqlite_pool, with_placeholders, workers,
};
pub use environment::{environment, unique};
pub use event_log::EventLog;
pub use inbox_runtime::testing::recorded;
pub use orders::{OrderPlaced, order};
pub use running::Running;
pub use waiting::{all_acked, eventually, wait_for};
