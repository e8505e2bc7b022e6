//! What becomes of a message that fails: retries, parking and dead letters.

#![allow(clippy::unwrap_used, clippy::expect_used)] // What goes wrong here has to fail the test.

mod blame;
mod dead_letters;
mod deploys;
mod errors;
mod failure_policy;
mod parking;
mod partners;
mod passed_over;
