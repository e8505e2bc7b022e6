//! The CLI and the dashboard. They share their tables and actions, and use only the public API of `Admin`.
//!
//! Text from a message is escaped only when it is displayed, so each of the two does its own escaping. Other services
//! may share the tables, so a bulk action needs a consumer or `all_consumers`.
#![cfg_attr(not(feature = "cli"), expect(dead_code))]

mod action;
#[cfg(feature = "cli")]
pub mod cli;
mod dashboard;
mod format;
mod found;
mod moment;
mod outcome;
mod queries;
mod rows;
mod scope;
mod table;
mod tables;

pub use dashboard::Dashboard;
