//! A message takes effect once, however often it is delivered and whichever messages accompany it.

#![allow(clippy::unwrap_used, clippy::expect_used)] // Any error should fail the test.
#![cfg_attr(not(feature = "servers"), allow(unused))]

#[cfg(feature = "servers")]
mod batches;
mod broker_ids;
#[cfg(feature = "servers")]
mod changing_messages;
#[cfg(feature = "servers")]
mod collisions;
mod deploys;
#[cfg(feature = "servers")]
mod direct;
mod duplicates;
#[cfg(feature = "servers")]
mod fair_tenants;
#[cfg(feature = "servers")]
mod fan_out;
mod first_start;
mod formats;
#[cfg(feature = "servers")]
mod handler_recipes;
mod identity;
#[cfg(feature = "servers")]
mod in_flight;
#[cfg(feature = "servers")]
mod neighbors;
#[cfg(feature = "servers")]
mod order;
#[cfg(feature = "servers")]
mod ordering;
#[cfg(feature = "servers")]
mod own_loop;
#[cfg(feature = "servers")]
mod porting;
#[cfg(feature = "servers")]
mod producers;
mod recipes;
#[cfg(feature = "servers")]
mod repairs;
#[cfg(feature = "servers")]
mod schedule_recipe;
#[cfg(feature = "servers")]
mod shared_transactions;
#[cfg(feature = "servers")]
mod tenant_recipes;
#[cfg(feature = "servers")]
mod tenants;
#[cfg(feature = "servers")]
mod ticks;
#[cfg(feature = "servers")]
mod unknown_types;
#[cfg(feature = "servers")]
mod wrapper;
#[cfg(feature = "servers")]
mod writers;

#[cfg(feature = "servers")]
mod slow {
    mod any_id;
}
