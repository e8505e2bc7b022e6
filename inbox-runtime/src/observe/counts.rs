//! Counters for message outcomes, and the alerts that they raise.

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicU32, AtomicU64};
use std::time::Duration;

use inbox_core::__internal::StoredId;
use parking_lot::Mutex;
use tokio::time::Instant;

use super::activity::ActivityTracker;
use super::ages::Ages;
use super::alerts::{AlertDetail, AlertKind, Alerts};
use super::event::Event;
use super::failing::Failures;
use super::ignored::IgnoredTypes;
use super::metrics::Meters;
use crate::db::DeadLetterReason;

/// The number of consecutive unknown commits that raises an alert.
const ALERT_THRESHOLD: u32 = 10;

/// How long the alert for a failing handler outlasts a dead letter, which leaves no retry to raise it again.
const DEAD_LETTER_LIFETIME: Duration = Duration::from_secs(60);

/// How long a handler may finish no message before its [setbacks](Counters::record_setback) count as failures.
const SETBACK_GRACE: Duration = Duration::from_mins(1);

/// How long the alert for a streak outlasts its last failure. Another process or an operator may have finished the
/// messages since. This is three times the default for the longest retry delay.
const STREAK_LIFETIME: Duration = Duration::from_mins(15);

/// The symptom of an alert after the name of its subject, and its cause and remedy.
type Wording = (&'static str, Option<&'static str>, Option<&'static str>);

const IS_STALLED: Wording = ("got no confirmation of its last ten commits", None, None);
const IS_SOURCE_HELD: Wording = (
    "is held to keep its order",
    Some("it waits until a failing transform succeeds or reaches its `max_hold`"),
    Some("to dead-letter the message now, run `inbox consumers close-breaker CONSUMER`"),
);
const HANDLER_IS_OPEN: Wording = (
    "has an open circuit breaker",
    Some("every recent message failed permanently"),
    None,
);
const SOURCE_IS_OPEN: Wording = (
    "has an open circuit breaker",
    Some("its messages match no handler, or its transform keeps failing"),
    None,
);

/// Counts of message outcomes in this process since the inbox was built.
///
/// Returned by [`Monitor::total`](crate::monitor::Monitor::total) and
/// [`Monitor::consumer`](crate::monitor::Monitor::consumer). A message that is retried can appear in several counts.
///
/// # Examples
///
/// ```
/// # fn example(monitor: inbox_runtime::monitor::Monitor) {
/// if let Some(counts) = monitor.consumer("billing") {
///     println!("{} processed, {} duplicates", counts.processed, counts.duplicates);
/// }
/// # }
/// ```
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
#[non_exhaustive]
pub struct Counts {
    /// Messages that were handled and committed.
    pub processed: u64,
    /// Deliveries that were skipped as duplicates, including copies of discarded messages.
    pub duplicates: u64,
    /// Deliveries that were dropped because of [`InboxBuilder::ignore`](crate::InboxBuilder::ignore) or
    /// [`SourceConfig::ignore_unknown_types`](crate::SourceConfig::ignore_unknown_types). They belong to no consumer,
    /// so only the total has them.
    pub ignored: u64,
    /// Messages that were dead-lettered.
    pub dead_letters: u64,
    /// Messages that were stored for a handler with `mode = "stored"`. The process that later runs the handler counts
    /// the outcome.
    pub stored: u64,
    /// Messages that were parked in the database until their next attempt, or were found already parked.
    pub parked: u64,
    /// Handler failures that counted as an attempt.
    pub failures: u64,
    /// Transactions that were retried after a conflict, such as a deadlock. These do not count as attempts.
    pub conflicts: u64,
    /// Retries because another copy was in flight or a lease was lost. These do not count as attempts.
    pub in_progress_elsewhere: u64,
    /// Retries because of an outage or a configuration error. These do not count as attempts.
    pub infrastructure: u64,
    /// Retries because the outcome of a COMMIT was unknown, or the standbys did not confirm it. These do not count as
    /// attempts.
    pub unknown_commits: u64,
    /// Messages that had the id of a processed or waiting message, but another type or payload. They were
    /// dead-lettered, unless only the payload differs and [retries vary](crate::SourceConfig::retries_vary).
    pub collisions: u64,
    /// Failed attempts to store, park or dead-letter a message. The delivery stays unacknowledged and is retried.
    pub not_stored: u64,
}

impl Counts {
    pub(crate) fn sum<'a>(all: impl Iterator<Item = &'a Counters>) -> Self {
        let all: Vec<_> = all.collect();
        let sum = |event: Event| {
            all.iter()
                .map(|one| one.events[event as usize].load(Relaxed))
                .sum()
        };
        Self {
            processed: sum(Event::Processed),
            duplicates: sum(Event::Duplicate),
            ignored: sum(Event::Ignored),
            dead_letters: sum(Event::DeadLetter),
            stored: sum(Event::Stored),
            parked: sum(Event::Parked),
            failures: sum(Event::Failure),
            conflicts: sum(Event::Conflict),
            in_progress_elsewhere: sum(Event::InProgressElsewhere),
            infrastructure: sum(Event::Infrastructure),
            unknown_commits: sum(Event::UnknownCommit),
            collisions: sum(Event::Collision),
            not_stored: sum(Event::NotStored),
        }
    }
}

/// The counters for one handler, or for one source's messages that match no handler.
#[derive(Debug)]
pub(crate) struct Counters {
    events: [AtomicU64; Event::ALL.len()],
    pub(crate) meters: Meters,
    pub(crate) activity: ActivityTracker,
    /// The alerts about this handler or source.
    pub(crate) alerts: Alerts,
    pub(crate) ages: Arc<Ages>,
    pub(super) ignored: IgnoredTypes,
    failures: Failures,
    setbacks: Mutex<Option<Setbacks>>,
    unknown_in_a_row: Level,
    pub(crate) open_breakers: Level,
    holds: Level,
}

/// A series of setbacks during which the handler has finished no message.
#[derive(Debug, Clone, Copy)]
struct Setbacks {
    /// The number of messages that were finished before. Comparing it spares each success a lock.
    finished: u64,
    first: Instant,
    last: Instant,
}

/// A delivery that holds up its source.
pub(crate) struct SourceHold<'c>(&'c Level);

impl Drop for SourceHold<'_> {
    fn drop(&mut self) {
        self.0.decrement();
    }
}

impl Counters {
    /// Creates the counters for the subject of `alerts`.
    pub(crate) fn new(alerts: Alerts) -> Self {
        let consumer = alerts.subject().consumer.as_deref();
        let level = |kind, threshold, wording| Level {
            count: AtomicU32::new(0),
            threshold,
            alerts: alerts.clone(),
            kind,
            wording,
            lifetime: None,
        };
        let is_open = match consumer {
            Some(_) => HANDLER_IS_OPEN,
            None => SOURCE_IS_OPEN,
        };
        Self {
            events: Default::default(),
            activity: ActivityTracker::new(),
            meters: Meters::new(consumer.unwrap_or_default()),
            ages: Arc::default(),
            ignored: IgnoredTypes::default(),
            failures: Failures::default(),
            setbacks: Mutex::default(),
            unknown_in_a_row: Level {
                lifetime: Some(STREAK_LIFETIME),
                ..level(AlertKind::CommitsStalled, ALERT_THRESHOLD, IS_STALLED)
            },
            open_breakers: level(AlertKind::BreakerOpen, 1, is_open),
            holds: level(AlertKind::SourceHeld, 1, IS_SOURCE_HELD),
            alerts,
        }
    }

    pub(crate) fn count(&self, event: Event) {
        self.events[event as usize].fetch_add(1, Relaxed);
        self.meters.count(event);
        match event {
            Event::Processed => self.record_success(),
            Event::Infrastructure => self.record_setback(),
            _ => {}
        }
        match event {
            Event::UnknownCommit => {
                self.unknown_in_a_row.increment();
                if let Some(error) = self.activity.last_error() {
                    self.unknown_in_a_row.explain(&error.text);
                }
            }
            Event::Processed
            | Event::Duplicate
            | Event::DeadLetter
            | Event::Stored
            | Event::Parked => self.unknown_in_a_row.reset(),
            _ => {}
        }
    }

    /// Counts a message that is dropped. Its type `is_unknown` unless the application ignores it by name.
    pub(crate) fn count_ignored(&self, source: &str, type_name: &str, is_unknown: bool) {
        self.ignored.record(source, type_name, is_unknown);
        self.count(Event::Ignored);
    }

    /// Counts a failed attempt. A handler that chooses its delay expects the failure, as with a rate limit.
    pub(crate) fn count_failure(&self, attempt: u32, retry_after: Option<Duration>) {
        self.count(Event::Failure);
        if retry_after.is_some() {
            return self.record_setback();
        }
        if attempt <= 1 {
            self.failures.record_failed_message();
        }
        self.failures.record_failed_run();
        self.update_failing(STREAK_LIFETIME);
    }

    /// Records why a message was dead-lettered.
    pub(crate) fn record_dead_letter(
        &self,
        reason: DeadLetterReason,
        error: &str,
        id: Option<StoredId<'_>>,
    ) {
        self.activity.record_error(error, id);
        match reason {
            // A taken id says nothing about the handler. The alert for dead letters reports these.
            DeadLetterReason::Collision => return self.count(Event::Collision),
            DeadLetterReason::Blocked => return,
            // Its first attempt has put it among the failed messages.
            DeadLetterReason::AttemptsExhausted => {}
            _ => self.failures.record_failed_message(),
        }
        self.failures.end_streak();
        self.update_failing(DEAD_LETTER_LIFETIME);
    }

    fn record_success(&self) {
        // A success must not extend the alert.
        if self.failures.record_success() && self.failures.evidence().is_none() {
            self.update_failing(DEAD_LETTER_LIFETIME);
        }
    }

    fn update_failing(&self, lifetime: Duration) {
        let subject = self.alerts.subject();
        let detail = || {
            // The rest of a source's messages reach handlers, whose successes are not counted here.
            let evidence = subject.consumer.as_ref().and(self.failures.evidence())?;
            let (handler, error) = (subject.describe(), self.last_error());
            Some(
                AlertDetail::new(format!("{handler} is failing"))
                    .cause(format!("{evidence}{error}")),
            )
        };
        self.alerts
            .set_with(AlertKind::Failing, Some(lifetime), detail);
    }

    /// Returns a clause to append to an alert's detail.
    fn last_error(&self) -> String {
        let error = self.activity.last_error();
        error.map_or_else(String::new, |it| format!("; last error: {}", it.text))
    }

    /// Records a failure that a healthy handler has in bursts: one commit makes all its rivals conflict, and one lost
    /// connection fails a whole batch.
    pub(crate) fn record_setback(&self) {
        let count = |event: Event| self.events[event as usize].load(Relaxed);
        let mut series = self.setbacks.lock();
        let finished = count(Event::Processed) + count(Event::DeadLetter);
        let now = Instant::now();
        let first = series
            .filter(|it| it.finished == finished && now < it.last + STREAK_LIFETIME)
            .map_or(now, |it| it.first);
        *series = Some(Setbacks {
            finished,
            first,
            last: now,
        });
        if now >= first + SETBACK_GRACE {
            self.failures.record_failed_run();
            self.update_failing(STREAK_LIFETIME);
        }
    }

    /// Records how long one call of the handler took, however it ended.
    pub(crate) fn record_call(&self, time: Duration) {
        self.activity.record_call(time);
        self.meters.record_call(time);
    }

    /// Reports the source as held until the guard is dropped.
    pub(crate) fn hold_source(&self) -> SourceHold<'_> {
        self.holds.increment();
        SourceHold(&self.holds)
    }
}

/// A count whose alert is active while it is at or above a threshold. Below that, it takes no lock.
#[derive(Debug)]
pub(crate) struct Level {
    count: AtomicU32,
    threshold: u32,
    alerts: Alerts,
    kind: AlertKind,
    wording: Wording,
    /// How long the alert lasts after an increment, if the count may never come down.
    lifetime: Option<Duration>,
}

impl Level {
    pub(crate) fn increment(&self) {
        if self.count.fetch_add(1, Relaxed) >= self.threshold - 1 {
            self.update_alert();
        }
    }

    pub(crate) fn decrement(&self) {
        if self.count.fetch_sub(1, Relaxed) == self.threshold {
            self.update_alert();
        }
    }

    fn reset(&self) {
        // Every success gets here, and the count is almost always zero already.
        if self.count.load(Relaxed) > 0 && self.count.swap(0, Relaxed) >= self.threshold {
            self.update_alert();
        }
    }

    /// Adds the latest error to the alert, if it is raised.
    pub(crate) fn explain(&self, error: &str) {
        let detail = || {
            let mut detail = self.detail()?;
            let known = detail.cause.take().map(|cause| cause + "; ");
            Some(detail.cause(format!("{}last error: {error}", known.unwrap_or_default())))
        };
        self.alerts.set_with(self.kind, self.lifetime, detail);
    }

    fn update_alert(&self) {
        self.alerts
            .set_with(self.kind, self.lifetime, || self.detail());
    }

    fn detail(&self) -> Option<AlertDetail> {
        let is_reached = self.count.load(Relaxed) >= self.threshold;
        let (state, cause, remedy) = self.wording;
        is_reached.then(|| AlertDetail {
            symptom: format!("{} {state}", self.alerts.subject().describe()),
            cause: cause.map(str::to_owned),
            remedy: remedy.map(str::to_owned),
        })
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::advance;

    use super::*;
    use crate::observe::Subject;

    #[tokio::test(start_paused = true)]
    async fn setbacks_raise_an_alert_only_while_they_last_without_a_success() {
        let setbacks: [fn(&Counters); 2] = [
            |it| it.count(Event::Infrastructure),
            |it| it.count_failure(1, Some(Duration::ZERO)),
        ];
        for setback in setbacks {
            let counters = Counters::new(Alerts::default().about(Subject::consumer("billing")));
            let alerts_after_burst = || {
                (0..100).for_each(|_| setback(&counters));
                counters.alerts.all()
            };
            assert_eq!(alerts_after_burst(), []);
            advance(SETBACK_GRACE).await;
            counters.count(Event::Processed);
            assert_eq!(alerts_after_burst(), []);
            advance(SETBACK_GRACE).await;
            assert_eq!(alerts_after_burst()[0].kind, AlertKind::Failing);
            advance(STREAK_LIFETIME).await;
            assert_eq!(alerts_after_burst(), []);
        }
    }

    #[test]
    fn ten_unknown_commits_in_a_row_raise_an_alert() {
        let counters = Counters::new(Alerts::default());
        (0..10).for_each(|_| counters.count(Event::UnknownCommit));
        assert_eq!(counters.alerts.all()[0].kind, AlertKind::CommitsStalled);
        counters.count(Event::Duplicate);
        assert_eq!(counters.alerts.all(), []);
    }
}
