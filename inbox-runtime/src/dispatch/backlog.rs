//! Flags for work that is due in the database. Other tasks raise them, and the leaser acts on them.

use std::sync::atomic::{AtomicBool, Ordering};

use inbox_core::ConsumerName;
use tokio::sync::Notify;

pub(crate) struct Backlog {
    /// One for each lane of the queue.
    pub(crate) lanes: Vec<LaneBacklog>,
    /// Raised when there is work for the reaper.
    pub(crate) has_stale: Flag,
    pub(crate) wake_leaser: Notify,
    /// Wakes the poller when this process has written a message that is due later.
    pub(crate) scheduled: Notify,
}

pub(crate) struct LaneBacklog {
    /// `None` for messages that are routed by their type.
    pub(crate) consumer: Option<ConsumerName>,
    /// Whether the consumer has a stored handler.
    pub(crate) is_stored: bool,
    /// How many messages the lane's workers can handle concurrently.
    pub(crate) capacity: usize,
    pub(crate) is_due: Flag,
}

impl LaneBacklog {
    /// Returns the consumer name as it is stored in the rows.
    pub(crate) fn name(&self) -> &str {
        self.consumer.as_ref().map_or("", ConsumerName::as_str)
    }
}

impl Backlog {
    pub(crate) fn new(lanes: Vec<LaneBacklog>) -> Self {
        Self {
            lanes,
            has_stale: Flag::default(),
            wake_leaser: Notify::new(),
            scheduled: Notify::new(),
        }
    }

    pub(crate) fn has_stored(&self) -> bool {
        self.lanes.iter().any(|lane| lane.is_stored)
    }

    /// Does nothing for a consumer of another process.
    pub(crate) fn note_due(&self, consumer: &str) {
        if let Some(lane) = self.lanes.iter().find(|lane| lane.name() == consumer) {
            lane.is_due.raise();
            self.wake_leaser.notify_one();
        }
    }

    pub(crate) fn note_stale(&self) {
        self.has_stale.raise();
        self.wake_leaser.notify_one();
    }
}

/// Signals that there may be work. It is cleared before the work begins, so that new work raises it again.
#[derive(Default)]
pub(crate) struct Flag(AtomicBool);

impl Flag {
    pub(crate) fn raise(&self) {
        self.0.store(true, Ordering::SeqCst);
    }

    pub(crate) fn is_raised(&self) -> bool {
        self.0.load(Ordering::SeqCst)
    }

    pub(crate) fn take(&self) -> bool {
        self.0.swap(false, Ordering::SeqCst)
    }
}
