//! The CLI and the dashboard. They share their tables and actions, and use only the public API of `Admin`.
#![cfg_attr(not(feature = "cli"), expect(dead_code))]

mod action;
#[cfg(feature = "cli")]
pub mod cli;
mod dashboard;
mod format;
mod found;
mod scope;
mod table;
mod tables;

pub use dashboard::Dashboard;
