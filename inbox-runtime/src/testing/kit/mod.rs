//! The test kit for applications. It reports all failures by panicking.

mod checks;
mod inbox;
mod message;
mod ordering;
mod process;
mod setup;
mod ticks;
mod tripwire;

pub use checks::Checks;
pub use inbox::TestInbox;
pub use message::{Published, TestOutcome, message};
#[cfg(feature = "cron")]
pub use ticks::tick;
