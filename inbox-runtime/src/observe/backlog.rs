//! The latest count of a source's backlog: the messages that are neither acknowledged nor delayed at the broker.

use std::time::{Duration, Instant};

use inbox_core::adapter::QueueDepth;
use parking_lot::Mutex;

/// One process's view of a backlog. The total is the freshest `at_broker` plus the `prefetched` of every process.
#[derive(Debug, Clone, Copy)]
pub(crate) struct BacklogCount {
    /// The broker's count for the whole queue or group.
    pub(crate) at_broker: u64,
    /// This process's unsettled deliveries, or zero if `at_broker` includes them.
    pub(crate) prefetched: u64,
    pub(crate) age: Duration,
}

#[derive(Default)]
pub(crate) struct BacklogTracker(Mutex<Option<Sample>>);

#[derive(Clone, Copy)]
struct Sample {
    depth: QueueDepth,
    unsettled: usize,
    at: Instant,
}

impl BacklogTracker {
    pub(crate) fn record(&self, depth: QueueDepth, unsettled: usize) {
        *self.0.lock() = Some(Sample {
            depth,
            unsettled,
            at: Instant::now(),
        });
    }

    pub(super) fn has_queue(&self) -> bool {
        self.sample()
            .is_none_or(|it| it.depth != QueueDepth::NoQueue)
    }

    /// Returns `None` if the count is unknown. It never grows stale, because a poll that fails or times out erases it.
    pub(super) fn count(&self) -> Option<BacklogCount> {
        let sample = self.sample()?;
        let (at_broker, prefetched) = match sample.depth {
            QueueDepth::Ready(count) => (count, sample.unsettled as u64),
            QueueDepth::Unacknowledged(count) => (count, 0),
            _ => return None,
        };
        Some(BacklogCount {
            at_broker,
            prefetched,
            age: sample.at.elapsed(),
        })
    }

    fn sample(&self) -> Option<Sample> {
        *self.0.lock()
    }
}
