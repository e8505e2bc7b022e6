//! How long a consumer's handlers take, how busy its workers are, and its last error.

use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, SystemTime};

use inbox_core::__internal::StoredId;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::time::Instant;

use super::histogram::{AtomicHistogram, Histogram};
use crate::wording::excerpt;

/// An error may quote personal data, and `Admin::erase` cannot reach a process, so the process stops reporting it.
const ERROR_LIFETIME: Duration = Duration::from_hours(1);

/// The unit of time in [`ActivityTracker::busy`]. The bits below it count workers.
const MILLISECOND: u64 = 1 << 20;

/// A consumer's most recent failure, whether or not it counted as an attempt. A process reports it for an hour.
///
/// # Examples
///
/// ```
/// # fn example(error: inbox_runtime::admin::LastError) {
/// println!("{:?}: {}", error.at, error.text);
/// # }
/// ```
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[non_exhaustive]
pub struct LastError {
    /// When it happened, by the clock of its process.
    #[serde(with = "crate::serde_time")]
    pub at: SystemTime,
    /// The error and its causes, truncated after 500 bytes. It can quote a message, so escape it for display.
    pub text: String,
    /// The id of the message that failed. `None` if that is unknown, or if several messages failed together.
    #[serde(default)]
    pub message_id: Option<String>,
    /// That message's tenant, if it has one.
    #[serde(default)]
    pub tenant: Option<String>,
}

/// A consumer's totals since the inbox was built. The difference between two snapshots describes a period.
#[derive(Debug, Clone, Default)]
pub(crate) struct Activity {
    /// One duration for each call of a handler, however it ended.
    pub(crate) handler_times: Histogram,
    pub(crate) last_error: Option<LastError>,
    /// The busy time per worker: of the ordinary workers, and of those for calls.
    busy: [Duration; 2],
    uptime: Duration,
}

impl Activity {
    /// Returns how busy the workers were since an `earlier` snapshot, from 0 to 1.
    ///
    /// Neither kind of worker can help the other, so the busier kind counts.
    pub(crate) fn utilization_since(&self, earlier: &Self) -> f64 {
        let [ordinary, calls] = [0, 1].map(|it| self.busy[it].saturating_sub(earlier.busy[it]));
        let period = self.uptime.saturating_sub(earlier.uptime);
        let period = period.max(Duration::from_millis(1));
        ordinary.max(calls).div_duration_f64(period).min(1.0)
    }

    /// Adds the totals of one of the consumer's handlers.
    pub(super) fn add(&mut self, handler: &ActivityTracker) {
        let Workers { limit, make_calls } = handler.workers;
        self.handler_times.add(&handler.times.snapshot());
        self.last_error = self.last_error.take().max(handler.last_error());
        self.busy[usize::from(make_calls)] += handler.busy_time().div_f64(limit.max(1) as f64);
        self.uptime = handler.created_at.elapsed();
    }
}

/// The workers that a handler may use. It shares them with its consumer's other handlers of the same kind.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Workers {
    pub(crate) limit: usize,
    /// Whether these are the consumer's own workers for handlers with steps.
    pub(crate) make_calls: bool,
}

/// Measures one handler. Only an error takes a lock.
#[derive(Debug)]
pub(crate) struct ActivityTracker {
    pub(crate) workers: Workers,
    times: AtomicHistogram,
    /// The sum of those times, in microseconds.
    total_time: AtomicU64,
    /// The number of busy workers, plus the times at which work ended, minus the times at which it began. They share
    /// one word so that a reader never sees one change without the other.
    busy: AtomicU64,
    created_at: Instant,
    last_error: Mutex<Option<(Instant, LastError)>>,
}

impl ActivityTracker {
    pub(super) fn new() -> Self {
        Self {
            workers: Workers::default(),
            times: AtomicHistogram::new(),
            total_time: AtomicU64::new(0),
            busy: AtomicU64::new(0),
            created_at: Instant::now(),
            last_error: Mutex::default(),
        }
    }

    pub(super) fn record_call(&self, time: Duration) {
        self.times.record(time);
        let micros = u64::try_from(time.as_micros()).unwrap_or_default();
        self.total_time.fetch_add(micros, Relaxed);
    }

    /// Returns the number of calls that have ended, and the sum of their times.
    pub(crate) fn calls(&self) -> (u64, Duration) {
        let time = Duration::from_micros(self.total_time.load(Relaxed));
        (self.times.count(), time)
    }

    /// Counts a worker as busy until the guard is dropped.
    pub(crate) fn occupy_worker(&self) -> BusyWorker<'_> {
        self.busy.fetch_sub(self.now().wrapping_sub(1), Relaxed);
        BusyWorker(self)
    }

    /// Counts unfinished work as if it ended now, so that a stuck handler does not look idle.
    pub(crate) fn busy_time(&self) -> Duration {
        let busy = self.busy.load(Relaxed);
        let ends = self.now().wrapping_mul(busy % MILLISECOND);
        Duration::from_millis(busy.wrapping_add(ends) / MILLISECOND)
    }

    fn now(&self) -> u64 {
        let millis = u64::try_from(self.created_at.elapsed().as_millis());
        millis.unwrap_or_default().wrapping_mul(MILLISECOND)
    }

    pub(crate) fn record_error(&self, text: &str, message: Option<StoredId<'_>>) {
        // Every report repeats it, so it is shorter than the text of a dead letter.
        let error = LastError {
            at: SystemTime::now(),
            text: excerpt(text),
            message_id: message.map(|it| it.id().to_owned()),
            tenant: message.and_then(StoredId::tenant).map(str::to_owned),
        };
        *self.last_error.lock() = Some((Instant::now(), error));
    }

    pub(super) fn last_error(&self) -> Option<LastError> {
        let (at, error) = self.last_error.lock().clone()?;
        (at.elapsed() < ERROR_LIFETIME).then_some(error)
    }
}

pub(crate) struct BusyWorker<'t>(&'t ActivityTracker);

impl Drop for BusyWorker<'_> {
    fn drop(&mut self) {
        self.0.busy.fetch_add(self.0.now().wrapping_sub(1), Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::advance;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_stuck_worker_is_busy_and_idle_workers_of_another_kind_do_not_hide_it() {
        let workers = [(4, false), (4, false), (100, true)];
        let handlers = workers.map(|(limit, make_calls)| ActivityTracker {
            workers: Workers { limit, make_calls },
            ..ActivityTracker::new()
        });
        let mut earlier = Activity::default();
        let mut next_period = async || {
            advance(Duration::from_secs(10)).await;
            let mut now = Activity::default();
            handlers.iter().for_each(|handler| now.add(handler));
            let utilization = now.utilization_since(&earlier);
            earlier = now;
            format!("{utilization:.2}")
        };
        assert_eq!(next_period().await, "0.00");
        let [first, second, _call] = handlers.each_ref().map(ActivityTracker::occupy_worker);
        assert_eq!(next_period().await, "0.50");
        drop((first, second));
        assert_eq!(next_period().await, "0.01");
    }

    #[tokio::test(start_paused = true)]
    async fn the_last_error_is_truncated_and_expires() {
        let handler = ActivityTracker::new();
        handler.record_error(&"€".repeat(1_000), None);
        assert_eq!(handler.last_error().unwrap().text, "€".repeat(166) + "...");
        advance(ERROR_LIFETIME).await;
        assert_eq!(handler.last_error(), None);
    }
}
