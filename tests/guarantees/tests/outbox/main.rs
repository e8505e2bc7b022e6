//! What leaves a handler: a message goes out if its transaction commits, and a call whose answer is stored is not repeated.

#![allow(clippy::unwrap_used, clippy::expect_used)] // What goes wrong here has to fail the test.
#![cfg_attr(not(feature = "servers"), allow(unused))]

mod post;
mod scene;

mod publishing;
mod relay;
#[cfg(feature = "servers")]
mod setting_aside;
#[cfg(feature = "servers")]
mod steps;
#[cfg(feature = "servers")]
mod waking;
