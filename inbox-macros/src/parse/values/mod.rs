//! The values of the options, each with its rules.

pub(super) mod consumer;
pub(super) mod duration;
pub(super) mod isolation;
pub(super) mod literal;
pub(super) mod names;
mod no_identity;
pub(super) mod number;
pub(super) mod place;
pub(super) mod root;
pub(super) mod stored;
