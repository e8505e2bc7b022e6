//! The CLI and the dashboard, as an operator uses them.

#![allow(clippy::unwrap_used, clippy::expect_used)] // What goes wrong here has to fail the test.

mod browser;
mod cli;
mod dashboard;
mod scene;
