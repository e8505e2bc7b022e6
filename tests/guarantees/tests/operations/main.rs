//! Operations: startup checks, tables, retention, dead letters and stored messages.

#![allow(clippy::unwrap_used, clippy::expect_used)] // Any error should fail the test.
#![cfg_attr(not(feature = "servers"), allow(unused))]

#[cfg(feature = "servers")]
mod activity;
#[cfg(feature = "servers")]
mod alerts;
#[cfg(feature = "servers")]
mod asynchronous_commit;
#[cfg(feature = "servers")]
mod background;
#[cfg(feature = "servers")]
mod behind;
#[cfg(feature = "servers")]
mod citus;
#[cfg(feature = "servers")]
mod clocks;
#[cfg(feature = "servers")]
mod created_at;
#[cfg(feature = "servers")]
mod cut_off;
mod dead_letter_store;
#[cfg(feature = "servers")]
mod duplicates;
#[cfg(feature = "servers")]
mod durability;
#[cfg(feature = "servers")]
mod exposure;
#[cfg(feature = "servers")]
mod frozen;
#[cfg(feature = "servers")]
mod kit;
#[cfg(feature = "servers")]
mod later_versions;
#[cfg(feature = "servers")]
mod manifest;
#[cfg(feature = "servers")]
mod ordering;
#[cfg(feature = "servers")]
mod orm;
#[cfg(feature = "servers")]
mod overdue;
#[cfg(feature = "servers")]
mod pausing;
#[cfg(feature = "servers")]
mod rate_limits;
mod retention;
#[cfg(feature = "servers")]
mod schemas;
mod settings;
#[cfg(feature = "servers")]
mod startup;
#[cfg(feature = "servers")]
mod stored;
#[cfg(feature = "servers")]
mod tables;
#[cfg(feature = "servers")]
mod upgrades;

#[cfg(feature = "servers")]
mod slow {
    mod failing_keys;
    mod growth;
    mod locks;
    mod made_by_hand;
    mod snapshots;
    mod switchover;
}
