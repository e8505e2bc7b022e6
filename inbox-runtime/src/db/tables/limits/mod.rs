//! The rate limits and their queues. `db/values/permits.rs` has their rules.
//!
//! A transaction locks a limit's row before it writes that limit's queues. It waits for those locks in the order of the
//! rows' ids, and never waits for a message's row.

mod locked;
mod report;
mod rows;
mod status;
mod turns;

pub(crate) use locked::{Bucket, LockedLimit, QueuedMessage};
pub(crate) use rows::LimitRows;
pub use status::{RateLimitHold, RateLimitWait};
