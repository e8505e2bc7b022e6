//! The program `inbox`. Outside semantic versioning as a library; its arguments, JSON and exit codes are inside.

mod arguments;
mod output;
mod run;
mod start;

pub use start::{Command, Database};
