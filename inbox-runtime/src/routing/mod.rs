//! Decides which handlers take a message, and under which id each of them claims it. Start with `target.rs`.

mod diagnosis;
mod route;
mod target;

pub(crate) use route::{Route, Subscriber};
pub(crate) use target::{Target, Targets};
