//! What an operator sees: the command and the page. Both show the same sheets, and do the same acts.
#![cfg_attr(not(feature = "cli"), expect(dead_code))]

#[cfg(feature = "cli")]
pub mod command;
mod page;
mod readable;
mod sheet;
mod sheets;

pub use page::Dashboard;
