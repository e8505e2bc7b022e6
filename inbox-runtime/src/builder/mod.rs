//! The builder, the checks of what it was given, and the assembly of an inbox. `settings/` has the values that it sets.

mod assemble;
mod build;
mod checks;
#[cfg(feature = "testing")]
mod for_test;
mod loaded;
mod manifest;
mod methods;
mod record;
mod values;

pub use build::BuildError;
pub use loaded::InboxSettings;
pub use methods::InboxBuilder;
