//! What the relay has done, and what the outbox still holds.

use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Mutex, MutexGuard, PoisonError};

use super::health::{Condition, ConditionTracker};
use super::metrics::{Counter, sent_messages};
use crate::db::OutboxSize;

/// The state of an inbox's [relay](crate::InboxBuilder::relay).
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct RelayStatus {
    /// How many confirms this process has got.
    pub sent: u64,
    /// How many of its attempts got none.
    pub failures: u64,
    /// What its last attempt found. [`Condition::Starting`] until there was something to send.
    pub broker: Condition,
    /// What all processes have left in the outbox, measured with every fifth poll.
    pub outbox: OutboxSize,
}

#[derive(Debug)]
pub(crate) struct RelayTracker {
    meter: Counter,
    sent: AtomicU64,
    failures: AtomicU64,
    pub(crate) broker: ConditionTracker,
    size: Mutex<OutboxSize>,
}

impl RelayTracker {
    pub(crate) fn new() -> Self {
        Self {
            meter: sent_messages(),
            sent: AtomicU64::new(0),
            failures: AtomicU64::new(0),
            broker: ConditionTracker::default(),
            size: Mutex::default(),
        }
    }

    pub(crate) fn count(&self, sent: usize, failures: usize) {
        self.meter.increment(sent as u64);
        self.sent.fetch_add(sent as u64, Relaxed);
        self.failures.fetch_add(failures as u64, Relaxed);
    }

    pub(crate) fn note_size(&self, size: OutboxSize) {
        *self.size() = size;
    }

    pub(super) fn status(&self) -> RelayStatus {
        RelayStatus {
            sent: self.sent.load(Relaxed),
            failures: self.failures.load(Relaxed),
            broker: self.broker.condition(),
            outbox: *self.size(),
        }
    }

    fn size(&self) -> MutexGuard<'_, OutboxSize> {
        self.size.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
