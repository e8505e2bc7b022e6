//! The clock as a source: every instance sends every tick of a schedule, and the claim lets one process it.

mod assignment;
mod cursor;
mod message;
mod schedule;
mod source;

pub use message::Tick;
pub use source::Cron;
