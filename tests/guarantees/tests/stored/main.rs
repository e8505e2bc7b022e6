//! A message that is stored first and processed from the database has its effect once, and in its turn.

#![allow(clippy::unwrap_used, clippy::expect_used)] // What goes wrong here has to fail the test.

mod clerk;
mod scene;

mod failing;
mod groups;
mod kills;
mod leases;
mod modes;
mod neighbours;
mod order;
mod outages;
mod reaper;
mod receipt;
mod setup;
mod waking;
