//! From the builder to an inbox: what can be set, and all that can be wrong with it.

mod assemble;
mod build;
mod builder;
mod checks;
#[cfg(feature = "testing")]
mod for_test;
mod manifest;
mod values;

pub use build::BuildError;
pub use builder::InboxBuilder;
