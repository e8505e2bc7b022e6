//! What leaves a handler: a message goes out if its transaction commits, and a call whose answer is stored is not repeated.

#![allow(clippy::unwrap_used, clippy::expect_used)] // What goes wrong here has to fail the test.

mod post;
mod scene;

mod publishing;
mod relay;
mod setting_aside;
mod steps;
mod waking;
