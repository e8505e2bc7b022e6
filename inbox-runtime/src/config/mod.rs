//! The policies and settings that an [`InboxBuilder`](crate::InboxBuilder) takes, and the error of building an inbox.
//!
#![doc = include_str!("../../docs/guide-links.md")]
#![cfg_attr(any(not(doctest), feature = "postgres"), doc = include_str!("../../docs/reference/settings.md"))]

// This module also has the builder itself, the validation of its settings, and the assembly of an inbox.
mod assemble;
mod build;
pub(crate) mod builder;
mod checks;
#[cfg(feature = "testing")]
mod for_test;
mod loaded;
mod manifest;
mod values;

pub use build::BuildError;
pub use loaded::InboxSettings;

pub use crate::one_or_many::OneOrMany;
pub use crate::settings::{
    CircuitBreaker, Durability, Partitions, PurgePolicy, Rate, Retention, RetryPolicy,
};
pub use crate::wording::parse_duration;
