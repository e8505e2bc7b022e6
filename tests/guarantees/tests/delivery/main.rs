//! A message has its effect once, however often it comes and whichever messages come with it.

#![allow(clippy::unwrap_used, clippy::expect_used)] // What goes wrong here has to fail the test.

mod answers;
mod any_id;
mod batches;
mod collisions;
mod duplicates;
mod fan_out;
mod identity;
mod in_flight;
mod neighbours;
mod ordering;
mod producers;
mod shared_transactions;
mod ticks;
