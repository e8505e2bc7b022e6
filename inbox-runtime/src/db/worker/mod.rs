//! A worker's session, and the parts of a delivery between its claim and a durable commit.

#[cfg(any(feature = "mysql", feature = "sqlite"))]
pub(super) mod bookkeeping;
pub(super) mod commit;
pub(super) mod config;
pub(super) mod durability;
pub(super) mod rerun;
pub(super) mod session;
mod tables;
