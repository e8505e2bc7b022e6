//! Tools for testing your handlers against a real database, without a broker.
//!
//! Start with [`TestInbox`] and the [Testing](crate::guide::testing) chapter of the guide.
//!
//! To write your own crash tests, use [`on_fail_point`](crate::InboxBuilder::on_fail_point) and [`TimeLimit`]. To test
//! a broker adapter, use the `inbox-conformance` crate.

mod kit;
#[cfg(not(test))]
pub(crate) mod precompiled;
#[doc(hidden)]
pub mod storage;
mod time_limit;

#[cfg(feature = "cron")]
pub use kit::tick;
pub use kit::{Checks, Published, TestInbox, TestOutcome, message};
pub use time_limit::TimeLimit;

pub use crate::observe::FailPoint;
