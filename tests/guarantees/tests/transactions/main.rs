//! The handler's transaction and session, and their protection against the handler's mistakes.

#![allow(clippy::unwrap_used, clippy::expect_used)] // Any error should fail the test.
#![cfg_attr(not(feature = "servers"), allow(unused))]

#[cfg(feature = "servers")]
mod after_commit;
#[cfg(feature = "servers")]
mod chaining;
#[cfg(feature = "servers")]
mod deferred;
#[cfg(feature = "servers")]
mod dropped_commit;
mod fence;
#[cfg(feature = "servers")]
mod interrupted;
#[cfg(feature = "servers")]
mod isolation;
#[cfg(feature = "servers")]
mod leftovers;
#[cfg(feature = "servers")]
mod lost_updates;
#[cfg(feature = "servers")]
mod middleware;
#[cfg(feature = "servers")]
mod mysql_engines;
#[cfg(feature = "servers")]
mod mysql_locks;
#[cfg(feature = "servers")]
mod mysql_round_trips;
#[cfg(feature = "servers")]
mod pool_hooks;
#[cfg(feature = "servers")]
mod pool_level;
#[cfg(feature = "servers")]
mod pooler;
#[cfg(feature = "servers")]
mod pooler_later;
#[cfg(feature = "servers")]
mod pooler_pause;
#[cfg(feature = "servers")]
mod pooler_procedure;
#[cfg(feature = "servers")]
mod read_only;
#[cfg(feature = "servers")]
mod repositories;
#[cfg(feature = "servers")]
mod round_trips;
#[cfg(feature = "servers")]
mod sessions;
#[cfg(feature = "servers")]
mod shared_sessions;
#[cfg(feature = "servers")]
mod unit_test;
#[cfg(feature = "servers")]
mod versions;
