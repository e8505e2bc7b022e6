//! In stored mode, each message takes effect once and in order.

#![allow(clippy::unwrap_used, clippy::expect_used)] // Any error should fail the test.
#![cfg_attr(not(feature = "servers"), allow(unused))]

mod clerk;
mod fleet;

#[cfg(feature = "servers")]
mod advancing;
#[cfg(feature = "servers")]
mod blocking;
#[cfg(feature = "servers")]
mod bulk;
#[cfg(feature = "servers")]
mod commands;
#[cfg(feature = "servers")]
mod consumers;
#[cfg(feature = "servers")]
mod failing;
#[cfg(feature = "servers")]
mod fairness;
#[cfg(feature = "servers")]
mod first_claim;
#[cfg(feature = "servers")]
mod groups;
#[cfg(feature = "servers")]
mod history;
#[cfg(feature = "servers")]
mod kills;
mod leases;
#[cfg(feature = "servers")]
mod modes;
#[cfg(feature = "servers")]
mod neighbors;
mod order;
#[cfg(feature = "servers")]
mod reaper;
mod rebuild_recipe;
mod receipt;
#[cfg(feature = "servers")]
mod replay_races;
#[cfg(feature = "servers")]
mod reruns;
#[cfg(feature = "servers")]
mod routing;
#[cfg(feature = "servers")]
mod setup;
#[cfg(feature = "servers")]
mod waking;
#[cfg(feature = "servers")]
mod workers;

#[cfg(feature = "servers")]
mod slow {
    mod compression;
    mod distant;
    mod outages;
}
