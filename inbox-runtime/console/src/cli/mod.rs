//! The `inbox` CLI. Semantic versioning covers its arguments, JSON output and exit codes, but not this module.

mod arguments;
mod output;
mod run;
mod start;
mod status;
mod url;
mod watch;

pub use start::start;
