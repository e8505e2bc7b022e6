//! The kit for an application's own tests. All of it reports by panicking, as tests do.

mod checks;
mod inbox;
mod message;
mod process;
mod setup;
mod tripwire;

pub use checks::Checks;
pub use inbox::TestInbox;
pub use message::{Outcome, Published, message};
