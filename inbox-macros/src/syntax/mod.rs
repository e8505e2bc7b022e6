//! Syntax helpers that several stages use.

pub(crate) mod attributes;
pub(crate) mod types;
