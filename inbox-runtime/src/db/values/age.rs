//! The age of an unfinished message, and the one rule that says when it is overdue.

use std::time::Duration;

use serde::{Deserialize, Serialize};

/// How long a message may wait on purpose: because its handler asks for it, or behind a scheduled one.
pub(crate) const MAX_DELIBERATE_WAIT: Duration = Duration::from_hours(1);

/// A lower bound on how long a message has been unfinished, whether it is in a row or in a process.
#[derive(Debug, Clone, Copy, Default, Serialize, Deserialize)]
pub(crate) struct Age {
    /// The time since the message was received, was scheduled for, or was replayed.
    pub(crate) total: Duration,
    /// The part of that since its last deliberate wait. It is zero during such a wait, and during a first run.
    ///
    /// A message that was postponed for half an hour can therefore fail once without being overdue.
    pub(crate) unexcused: Duration,
    /// Whether its handler has ever asked for a wait.
    pub(crate) has_requested_wait: bool,
}

impl Age {
    pub(crate) fn is_overdue(&self, threshold: Duration) -> bool {
        self.unexcused > threshold
            || (self.has_requested_wait && self.total > threshold.max(MAX_DELIBERATE_WAIT))
    }
}
