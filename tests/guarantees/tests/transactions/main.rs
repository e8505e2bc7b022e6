//! The transaction and the session that a handler is given, and what its mistakes can do to them.

#![allow(clippy::unwrap_used, clippy::expect_used)] // What goes wrong here has to fail the test.

mod fence;
mod isolation;
mod leftovers;
mod lost_updates;
mod pooler;
mod round_trips;
mod sessions;
mod unit_test;
mod versions;
