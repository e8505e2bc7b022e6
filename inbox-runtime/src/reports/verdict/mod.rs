//! Decides what needs attention, from the reports and the counts. Nothing here reads a clock or the database.
//!
//! The process whose turn it is stores the result, so that every process's health agrees with `Admin::status`. `Admin`
//! runs the same function on newer reports, and then adds the errors that explain each alert.

mod facts;
mod judge;
mod overdue;
mod processes;
mod rows;
mod stored;

pub(crate) use facts::{Facts, about};
pub(crate) use judge::judge;
pub(crate) use overdue::Overdue;
pub(crate) use stored::Verdict;
