//! Test your handlers on your own database: [`TestInbox`], and the [chapter of the guide](crate::guide::testing).
//!
//! The rest is for tests of your own design. A hook can stop or observe the path at each [`Step`], and [`Patience`] waits.
//! To test a broker adapter, use the `inbox-conformance` crate.

mod kit;
mod patience;
#[doc(hidden)]
pub mod storage;

pub use kit::{Checks, Outcome, Published, TestInbox, message};
pub use patience::Patience;

pub use crate::observe::Step;
