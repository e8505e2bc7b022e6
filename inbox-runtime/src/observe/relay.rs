//! The relay's counters, and the size of the outbox.

use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, SystemTime};

use parking_lot::Mutex;

use super::alerts::{AlertDetail, AlertKind, Alerts};
use super::health::{Condition, ConditionTracker};
use super::metrics::{Counter, sent_messages};
use crate::db::{FailureText, OutboxSize};
use crate::wording::{count_of, excerpt, span};

/// An outbox lag this long raises an alert.
const MAX_LAG: Duration = Duration::from_mins(1);

/// The state of an inbox's [relay](crate::InboxBuilder::relay). Returned by
/// [`Monitor::relay`](crate::monitor::Monitor::relay).
///
/// # Examples
///
/// ```
/// # fn example(monitor: inbox_runtime::monitor::Monitor) {
/// if let Some(relay) = monitor.relay() {
///     println!("{} sent, {} pending", relay.sent, relay.outbox.pending);
/// }
/// # }
/// ```
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct RelayStatus {
    /// The number of messages that this process sent and the broker confirmed, or that it delivered locally.
    pub sent: u64,
    /// The number of this process's publish attempts that the broker did not confirm.
    pub failures: u64,
    /// Whether the broker was reachable at the last attempt. This is [`Condition::Starting`] until the first one.
    pub broker: Condition,
    /// The unsent messages of all processes. The relay takes this from the latest
    /// [report](crate::InboxBuilder::report_interval) every five poll intervals, and counts only if that is stale.
    pub outbox: OutboxSize,
    /// When `outbox` was counted, by the database's clock, or `None` before the first count.
    pub counted_at: Option<SystemTime>,
}

#[derive(Debug)]
pub(crate) struct RelayTracker {
    meter: Counter,
    sent: AtomicU64,
    failures: AtomicU64,
    pub(crate) broker: ConditionTracker,
    size: Mutex<(OutboxSize, Option<SystemTime>)>,
    /// The last error of a round, until one has none.
    last_error: Mutex<Option<FailureText>>,
}

impl RelayTracker {
    pub(crate) fn new(system: &str) -> Self {
        Self {
            meter: sent_messages(system),
            sent: AtomicU64::new(0),
            failures: AtomicU64::new(0),
            broker: ConditionTracker::default(),
            size: Mutex::default(),
            last_error: Mutex::default(),
        }
    }

    pub(crate) fn count(&self, sent: usize, failures: usize) {
        self.meter.increment(sent as u64);
        self.sent.fetch_add(sent as u64, Relaxed);
        self.failures.fetch_add(failures as u64, Relaxed);
    }

    pub(crate) fn record_error(&self, error: Option<FailureText>) {
        *self.last_error.lock() = error;
    }

    pub(crate) fn record_size(&self, size: OutboxSize, counted_at: SystemTime, alerts: &Alerts) {
        *self.size.lock() = (size, Some(counted_at));
        let error = self.last_error.lock().clone();
        let cause = error.map(|it| format!("last error: {}", excerpt(it.as_str())));
        for (kind, detail) in outbox_problems(size, [None, cause]) {
            alerts.set(kind, detail);
        }
    }

    pub(super) fn status(&self) -> RelayStatus {
        let (outbox, counted_at) = *self.size.lock();
        RelayStatus {
            sent: self.sent.load(Relaxed),
            failures: self.failures.load(Relaxed),
            broker: self.broker.condition(),
            outbox,
            counted_at,
        }
    }
}

/// Returns each kind of alert about the outbox, with its detail if it applies. `causes` has what is known about each.
pub(crate) fn outbox_problems(
    size: OutboxSize,
    [of_dead, of_lag]: [Option<String>; 2],
) -> [(AlertKind, Option<AlertDetail>); 2] {
    let detail = |symptom, cause| AlertDetail {
        cause,
        ..AlertDetail::new(symptom).remedy("run `inbox outbox list`")
    };
    let dead = (size.dead > 0).then(|| {
        let count = count_of(size.dead, "dead letter");
        detail(
            format!("the outbox has {count} to retry or discard"),
            of_dead,
        )
    });
    let behind = (size.lag >= MAX_LAG)
        .then(|| detail(format!("the outbox is {} behind", span(size.lag)), of_lag));
    [
        (AlertKind::OutboxDeadLetters, dead),
        (AlertKind::OutboxBehind, behind),
    ]
}
