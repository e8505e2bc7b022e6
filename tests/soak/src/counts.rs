//! The event counts of the run on one database.

use std::sync::{Mutex, MutexGuard, PoisonError};

use crate::tally::Tally;

#[derive(Debug, Default)]
pub(crate) struct Counts(Mutex<Happened>);

#[derive(Debug, Clone, Default)]
pub(crate) struct Happened {
    /// Distinct messages.
    pub(crate) produced: usize,
    /// Publishes that the broker confirmed, including duplicates.
    pub(crate) published: usize,
    /// Processes that were killed, or killed themselves at a fail point.
    pub(crate) kills: usize,
    /// Processes that a message crashed.
    pub(crate) aborts: usize,
    pub(crate) shutdowns: usize,
    /// Processes that were temporarily frozen.
    pub(crate) freezes: usize,
    /// Servers that were killed or shut down, and then restarted.
    pub(crate) restarts: usize,
    pub(crate) server_freezes: usize,
    /// Connections that a proxy cut.
    pub(crate) cuts: usize,
    /// The sum of all processes' reports.
    pub(crate) tally: Tally,
    /// Unexpected process exits.
    pub(crate) unexpected_exits: Vec<String>,
}

impl Counts {
    pub(crate) fn now(&self) -> MutexGuard<'_, Happened> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
