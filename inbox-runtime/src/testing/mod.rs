//! Test your handlers on your own database: [`TestInbox`], and the [chapter of the guide](crate::guide::testing).
//!
//! The rest is for tests of your own design. A hook can stop or observe the path at each [`FailPoint`], and [`TimeLimit`] waits.
//! To test a broker adapter, use the `inbox-conformance` crate.

mod kit;
#[doc(hidden)]
pub mod storage;
mod time_limit;

pub use kit::{Checks, Outcome, Published, TestInbox, message};
pub use time_limit::TimeLimit;

pub use crate::observe::FailPoint;
