//! Inspects and changes dead letters, stored messages and the outbox.

mod access;
pub mod dead_letters;
mod error;
#[cfg(feature = "dashboard")]
pub(crate) mod operator;
pub mod outbox;
pub mod stored;

pub(crate) use access::{Access, release, rolled_back};
pub use error::OperatorError;
