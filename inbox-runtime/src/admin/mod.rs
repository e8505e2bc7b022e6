//! Inspects and changes dead letters, stored messages and the outbox.

mod access;
pub mod dead_letters;
mod dry_run;
mod error;
#[cfg(feature = "dashboard")]
pub(crate) mod operator;
pub mod outbox;
pub mod stored;

pub(crate) use access::Access;
pub(crate) use dry_run::dry_run;
pub use error::OperatorError;
