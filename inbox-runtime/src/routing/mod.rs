//! Decides which handlers take a message, and under which id each of them claims it. Start with `target.rs`.

mod absent;
mod builds;
mod diagnosis;
mod order;
mod route;
mod target;

pub(crate) use absent::{Absent, Identity, identify};
pub(crate) use builds::Builds;
#[cfg(feature = "cron")]
pub(crate) use route::Begins;
pub(crate) use route::{Route, Subscriber};
pub(crate) use target::{Target, Targets};
