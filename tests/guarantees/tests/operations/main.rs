//! What an operator deals with: the checks at start-up, tables, retention, dead letters and stored messages.

#![allow(clippy::unwrap_used, clippy::expect_used)] // What goes wrong here has to fail the test.

mod asynchronous_commit;
mod clocks;
mod dead_letter_store;
mod kit;
mod made_by_hand;
mod retention;
mod startup;
mod stored;
mod tables;
