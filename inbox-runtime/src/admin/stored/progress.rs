//! How far long work has come.

use std::fmt;

/// How far a replay or a rehearsal has come. Displays as "500 of 2000".
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub struct Progress {
    /// Messages queued or rehearsed so far.
    pub done: u64,
    /// How many were selected at the start. The end can differ, for the purge and the workers go on meanwhile.
    pub total: u64,
}

impl fmt::Display for Progress {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} of {}", self.done, self.total)
    }
}
