//! The outbox and steps. A message is sent if its transaction commits, and a call with a stored result is not repeated.

#![allow(clippy::unwrap_used, clippy::expect_used)] // Any error should fail the test.
#![cfg_attr(not(feature = "servers"), allow(unused))]

mod post;
mod producer;

#[cfg(feature = "servers")]
mod brokers;
#[cfg(feature = "servers")]
mod charge_recipe;
#[cfg(feature = "servers")]
mod expiry_recipe;
#[cfg(feature = "servers")]
mod history;
mod ids;
#[cfg(feature = "servers")]
mod local;
#[cfg(feature = "servers")]
mod mail_recipe;
#[cfg(feature = "servers")]
mod open_transactions;
#[cfg(feature = "servers")]
mod permanent_failures;
mod plain;
#[cfg(feature = "servers")]
mod probes;
mod publishing;
#[cfg(feature = "servers")]
mod record;
mod relay;
#[cfg(feature = "servers")]
mod resend;
#[cfg(feature = "servers")]
mod step_groups;
#[cfg(feature = "servers")]
mod step_results;
#[cfg(feature = "servers")]
mod steps;
#[cfg(feature = "servers")]
mod tenants;
#[cfg(feature = "servers")]
mod waking;
