//! Flags for work that is due in the database. Other tasks raise them, and the leaser acts on them.

use std::ops::RangeInclusive;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tokio::sync::Notify;

use crate::db::{Position, Subscriptions};

pub(crate) struct DueWork {
    /// One for each lane of the queue.
    pub(crate) lanes: Vec<DueLane>,
    /// Raised when there is work for the reaper.
    pub(crate) has_stale: Flag,
    /// Raised when the leaser has left work that only a full poll finds again. The next poll is then a full one.
    pub(crate) needs_full_poll: Flag,
    pub(crate) wake_leaser: Arc<Notify>,
    /// Wakes the poller when this process has written a message that is due later.
    pub(crate) scheduled: Notify,
    poll_interval: Duration,
    /// The horizon of the last poll, and when that poll ended.
    horizon: Mutex<Option<(Position, Instant)>>,
}

pub(crate) struct DueLane {
    pub(crate) subscriptions: Subscriptions,
    /// Whether the consumer has a stored handler.
    pub(crate) is_stored: bool,
    /// How many messages the lane's workers can handle concurrently. With both kinds of workers, it depends on the
    /// messages.
    pub(crate) capacity: RangeInclusive<usize>,
    /// How many messages may be leased at a time.
    pub(crate) prefetch: usize,
    /// The stored messages that have not been delayed or replayed.
    pub(crate) new: DueRows,
    /// All other rows. They are leased separately, so that a backlog of one kind does not starve the other.
    pub(crate) retries: DueRows,
}

#[derive(Default)]
pub(crate) struct DueRows {
    pub(crate) is_due: Flag,
    pub(crate) cursor: LeaseCursor,
}

impl DueLane {
    pub(crate) fn name(&self) -> &str {
        &self.subscriptions.consumer
    }

    /// Returns whether new messages may be due, and whether retries may be.
    pub(crate) fn due(&self) -> [bool; 2] {
        [&self.new, &self.retries].map(|rows| rows.is_due.is_raised())
    }
}

impl DueWork {
    pub(crate) fn new(lanes: Vec<DueLane>, poll_interval: Duration) -> Self {
        Self {
            lanes,
            has_stale: Flag::default(),
            needs_full_poll: Flag::default(),
            wake_leaser: Arc::default(),
            scheduled: Notify::new(),
            poll_interval,
            horizon: Mutex::new(None),
        }
    }

    pub(crate) fn subscriptions(&self) -> Vec<Subscriptions> {
        self.lanes
            .iter()
            .map(|lane| lane.subscriptions.clone())
            .collect()
    }

    pub(crate) fn has_stored(&self) -> bool {
        self.lanes.iter().any(|lane| lane.is_stored)
    }

    /// Returns `None` for a consumer of another process.
    pub(crate) fn lane(&self, consumer: &str) -> Option<&DueLane> {
        self.lanes.iter().find(|lane| lane.name() == consumer)
    }

    /// Does nothing for a consumer of another process.
    pub(crate) fn record_stored(&self, consumer: &str) {
        if let Some(lane) = self.lane(consumer) {
            self.record_due(&lane.new);
        }
    }

    pub(crate) fn record_due(&self, rows: &DueRows) {
        rows.is_due.raise();
        self.wake_leaser.notify_one();
    }

    /// Wakes the poller for a message that is due after `delay`, unless its next poll is in time anyway.
    pub(crate) fn record_delayed(&self, delay: Duration) {
        if delay <= self.poll_interval {
            self.scheduled.notify_one();
        }
    }

    pub(crate) fn record_stale(&self) {
        self.has_stale.raise();
        self.wake_leaser.notify_one();
    }

    pub(crate) fn record_horizon(&self, horizon: Position) {
        *self.horizon.lock() = Some((horizon, Instant::now()));
    }

    /// Returns the farthest position that a lease may reach now. Without a poller, leases start at the beginning.
    pub(crate) fn horizon(&self) -> Position {
        let polled = *self.horizon.lock();
        polled.map_or(Position::START, |(horizon, at)| {
            // The database's clock may run slightly slower than the local one.
            horizon.plus(at.elapsed().mul_f64(0.999))
        })
    }
}

/// The position at which a lane's next lease starts. The leaser advances it, and other tasks can rewind it.
#[derive(Default)]
pub(crate) struct LeaseCursor {
    reached: Mutex<Position>,
    /// Separate from `reached`, so that a running lease does not overwrite it.
    rewound: Mutex<Option<Position>>,
}

impl LeaseCursor {
    /// Returns where the last lease ended.
    pub(crate) fn reached(&self) -> Position {
        *self.reached.lock()
    }

    pub(crate) fn advance(&self, to: Position) {
        *self.reached.lock() = to;
    }

    /// Makes the next lease start at `to` or earlier.
    pub(crate) fn rewind(&self, to: Position) {
        let mut rewound = self.rewound.lock();
        *rewound = Some(rewound.map_or(to, |earlier| earlier.min(to)));
    }

    /// Returns where a lease starts now, and clears the rewind.
    pub(crate) fn take_start(&self) -> Position {
        let (reached, rewound) = (self.reached(), self.rewound.lock().take());
        rewound.map_or(reached, |rewound| rewound.min(reached))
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

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;

    use super::*;

    #[test]
    fn only_a_message_that_is_due_before_the_next_poll_wakes_the_poller() {
        let due = DueWork::new(Vec::new(), Duration::from_secs(1));
        for (millis, wakes) in [(0, true), (1001, false), (1000, true), (60_000, false)] {
            due.record_delayed(Duration::from_millis(millis));
            let woken = due.scheduled.notified().now_or_never();
            assert_eq!(woken.is_some(), wakes, "{millis} ms");
        }
    }
}
