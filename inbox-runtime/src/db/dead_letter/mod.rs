//! The data that is stored about messages that failed permanently.

pub(super) mod cause;
mod entry;
pub(super) mod failure_text;
mod letter;
mod reason;

pub use cause::DeadLetterCause;
pub use entry::{DeadLetterEntry, StoredDeadLetter};
pub use failure_text::FailureText;
pub use letter::{DeadLetter, ExistingEntry};
pub use reason::{DeadLetterReason, UnknownReason};
