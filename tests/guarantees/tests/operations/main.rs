//! What an operator deals with: the checks at start-up, tables, retention and the store of dead letters.

#![allow(clippy::unwrap_used, clippy::expect_used)] // What goes wrong here has to fail the test.

mod asynchronous_commit;
mod clocks;
mod dead_letter_store;
mod made_by_hand;
mod retention;
mod startup;
mod tables;
