//! The builder, the validation of its settings, and the assembly of an inbox.

mod assemble;
mod build;
mod builder;
mod checks;
#[cfg(feature = "testing")]
mod for_test;
mod loaded;
mod manifest;
mod values;

pub use build::BuildError;
pub use builder::InboxBuilder;
pub use loaded::InboxSettings;
