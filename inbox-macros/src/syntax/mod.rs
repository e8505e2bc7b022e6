//! Questions about Rust syntax that several stages ask.

pub(crate) mod attributes;
pub(crate) mod types;
