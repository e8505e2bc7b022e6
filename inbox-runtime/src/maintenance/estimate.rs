//! Estimates whether a consumer keeps up.

use std::time::Duration;

/// The estimated time until a consumer's backlog is gone, at the rate at which it has recently been shrinking.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
#[non_exhaustive]
pub enum CatchUp {
    /// Nothing is waiting, or only a few seconds of work.
    CaughtUp,
    /// The backlog is unknown, or has not been observed for long enough.
    #[default]
    Unknown,
    /// The backlog will be gone in about this time.
    In(Duration),
    /// The backlog is not shrinking.
    NotCatchingUp,
}
