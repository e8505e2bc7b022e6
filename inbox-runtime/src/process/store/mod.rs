//! The first half of stored mode: a delivery is stored, and acked after the commit.
//!
//! One task does that with a connection of its own, so no handler holds it up. The second half is the way of every
//! message, from the database as its source.

mod line;
mod task;

pub(crate) use task::run_store;
