//! The event counts of the run on one database.

use std::collections::{BTreeMap, HashSet};
use std::sync::{Mutex, MutexGuard, PoisonError};

use crate::message::Key;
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
    /// Those of the kills that hit a process at a fail point, or right after it reported progress.
    pub(crate) kills_at_work: usize,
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
    pub(crate) processed_through_pooler: u64,
    /// What the operator, the neighbor and each broker did during the kills. A zero fails the run, unless it is one of
    /// the `late_actions`.
    pub(crate) during_kills: BTreeMap<String, u64>,
    /// The kinds of action that had an effect only after the kills.
    pub(crate) late_actions: usize,
    /// Purges that the operator completed during the kills.
    pub(crate) purges: usize,
    /// Messages whose dead letter the operator discarded.
    pub(crate) discarded: HashSet<Key>,
    /// Whether the discarded messages were published again, after which they need an outcome too.
    pub(crate) is_resent: bool,
    /// Messages that the operator dead-lettered.
    pub(crate) canceled: HashSet<Key>,
    /// Violations that were seen during the run, such as unexpected process exits.
    pub(crate) violations: Vec<String>,
}

impl Happened {
    pub(crate) fn add_during_kills(&mut self, label: &str, count: u64) {
        *self.during_kills.entry(label.to_owned()).or_default() += count;
    }
}

impl Counts {
    pub(crate) fn now(&self) -> MutexGuard<'_, Happened> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
