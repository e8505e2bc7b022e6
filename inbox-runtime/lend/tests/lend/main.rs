//! A lent transaction in a real inbox. The driver is sqlx 0.9 here, and `tests/drivers` covers the others.

#![allow(clippy::unwrap_used, clippy::expect_used)] // Any error must fail the test.

mod defaults;
mod errors;
mod features;
mod kit;
mod migrations;
mod protocol;
mod session;
mod support;
mod transactions;
