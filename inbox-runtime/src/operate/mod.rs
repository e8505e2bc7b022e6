//! What is done to the tables beside the way of a delivery: migrations, the purge, reports, an operator's acts.

mod access;
pub mod dead_letters;
mod error;
pub(crate) mod history;
mod inspect;
mod migrate;
#[cfg(feature = "dashboard")]
pub(crate) mod operator;
pub mod outbox;
mod purge;
mod reporter;
mod reports;
pub mod stored;

pub(crate) use access::{Access, release, rolled_back};
pub use error::OperatorError;
pub(crate) use inspect::inspect;
#[cfg(not(test))]
pub(crate) use migrate::migrate_boxed;
pub use migrate::{migrate, migrate_tables};
pub(crate) use purge::Purge;
pub use purge::PurgePolicy;
pub(crate) use reporter::Reporter;
pub(crate) use reports::Retentions;
