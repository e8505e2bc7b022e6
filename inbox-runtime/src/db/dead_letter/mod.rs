//! Messages that failed permanently: what is stored about them, and how to ask for it.

mod entry;
mod failure_text;
mod letter;
mod query;
mod reason;

pub use entry::{DeadLetterEntry, StoredDeadLetter};
pub use failure_text::FailureText;
pub use letter::{DeadLetter, ExistingEntry};
pub use query::{DeadLetterOrder, DeadLetterQuery, DeadLetterState};
pub use reason::{DeadLetterReason, UnknownReason};
