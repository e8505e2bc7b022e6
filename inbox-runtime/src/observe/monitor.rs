//! The handle to an inbox's counters and health.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use tokio_util::sync::CancellationToken;

use super::counts::{Counters, Counts};
use super::health::{Condition, ConditionTracker, Health};
use super::metrics::{HAS_METRICS, SourceMeters, record_health};
use super::relay::{RelayStatus, RelayTracker};

/// How long a fault stays in the health status. A persistent fault recurs within this time.
const FAULT_DISPLAY_TIME: Duration = Duration::from_secs(60);

/// How long a gap stays in the health status.
const GAP_DISPLAY_TIME: Duration = Duration::from_hours(1);

/// The lag at which the outbox counts as stuck.
const MAX_OUTBOX_LAG: Duration = Duration::from_secs(60);

type Named<T> = Vec<(String, Arc<T>)>;

pub(crate) struct SourceTracker {
    pub(crate) health: ConditionTracker,
    pub(crate) meters: SourceMeters,
}

/// A handle to the counters and health of an [`Inbox`](crate::Inbox), for metrics and readiness probes.
///
/// Call [`Inbox::monitor`](crate::Inbox::monitor) before you run the inbox, and keep the handle. It is cheap to clone,
/// and its methods do not query the database.
///
/// # Examples
///
/// ```no_run
/// # #[cfg(feature = "postgres")]
/// # async fn run(inbox: inbox_runtime::Inbox<sqlx::Postgres>) {
/// let monitor = inbox.monitor();
/// let running = tokio::spawn(inbox.run_until(std::future::pending()));
/// if monitor.health().needs_attention() {
///     eprintln!("{:?}, {:?}", monitor.health(), monitor.total());
/// }
/// # let _ = running.await;
/// # }
/// ```
#[derive(Clone)]
pub struct Monitor(Arc<State>);

struct State {
    /// One entry per handler, with the name of its consumer.
    consumers: Named<Counters>,
    /// One entry per source, for messages that match no handler.
    unrouted: Named<Counters>,
    database: ConditionTracker,
    sources: Named<SourceTracker>,
    relay: Option<Arc<RelayTracker>>,
    fault: Mutex<Option<(Instant, String)>>,
    /// The latest gap of each source.
    gaps: Mutex<BTreeMap<String, (Instant, String)>>,
    paused: Mutex<Vec<String>>,
    are_commits_stalled: AtomicBool,
    standby_problem: Mutex<Option<String>>,
    stop: CancellationToken,
}

impl Monitor {
    pub(crate) fn new(
        consumers: Named<Counters>,
        unrouted: Named<Counters>,
        sources: Named<SourceTracker>,
        relay: Option<Arc<RelayTracker>>,
        stop: CancellationToken,
    ) -> Self {
        Self(Arc::new(State {
            consumers,
            unrouted,
            database: ConditionTracker::default(),
            sources,
            relay,
            fault: Mutex::default(),
            gaps: Mutex::default(),
            paused: Mutex::default(),
            are_commits_stalled: AtomicBool::new(false),
            standby_problem: Mutex::default(),
            stop,
        }))
    }

    /// Returns the counts for one consumer, summed over its handlers, or `None` if the inbox has no such consumer.
    #[must_use]
    pub fn consumer(&self, name: &str) -> Option<Counts> {
        let handlers = self.0.consumers.iter();
        let mut handlers = handlers
            .filter(|(consumer, _)| consumer.as_str() == name)
            .peekable();
        handlers.peek()?;
        Some(Counts::sum(handlers.map(|(_, counters)| &**counters)))
    }

    /// Returns the counts for all messages, including those that match no handler.
    ///
    /// A message with several consumers counts once for each.
    #[must_use]
    pub fn total(&self) -> Counts {
        let all = self.0.consumers.iter().chain(&self.0.unrouted);
        Counts::sum(all.map(|(_, counters)| &**counters))
    }

    /// Returns the state of the relay and the outbox, or `None` if this inbox has no relay.
    #[must_use]
    pub fn relay(&self) -> Option<RelayStatus> {
        self.0.relay.as_deref().map(RelayTracker::status)
    }

    /// Returns a snapshot of the inbox's current health.
    #[must_use]
    pub fn health(&self) -> Health {
        let state = &*self.0;
        let sources = state.sources.iter();
        let all = state.consumers.iter().chain(&state.unrouted);
        let fault = lock(&state.fault).clone();
        Health {
            is_stopping: state.stop.is_cancelled(),
            database: state.database.condition(),
            sources: sources
                .map(|(name, source)| (name.clone(), source.health.condition()))
                .collect(),
            sources_with_open_breaker: names(&state.unrouted, Counters::has_open_breaker),
            consumers_with_open_breaker: names(&state.consumers, Counters::has_open_breaker),
            held_sources: names(&state.unrouted, Counters::is_held),
            gaps: lock(&state.gaps)
                .values()
                .filter(|(at, _)| at.elapsed() < GAP_DISPLAY_TIME)
                .map(|(_, text)| text.clone())
                .collect(),
            paused_consumers: lock(&state.paused).clone(),
            failing_consumers: names(&state.consumers, Counters::is_failing),
            are_commits_stalled: state.are_commits_stalled.load(Relaxed)
                || all
                    .clone()
                    .any(|(_, counters)| counters.has_only_unknown_commits()),
            standby_problem: lock(&state.standby_problem).clone(),
            recent_dead_letters: all
                .map(|(_, counters)| counters.recent_dead_letters())
                .sum(),
            is_outbox_stuck: self
                .relay()
                .is_some_and(|relay| relay.outbox.dead > 0 || relay.outbox.lag >= MAX_OUTBOX_LAG),
            fault: fault.and_then(|(at, text)| (at.elapsed() < FAULT_DISPLAY_TIME).then_some(text)),
        }
    }

    /// Returns the counts per consumer. Messages that match no handler have an empty name.
    pub(crate) fn by_consumer(&self) -> impl Iterator<Item = (String, Counts)> {
        let unrouted = Counts::sum(self.0.unrouted.iter().map(|(_, counters)| &**counters));
        let consumers = names(&self.0.consumers, |_| true).into_iter();
        let consumers =
            consumers.filter_map(|name| self.consumer(&name).map(|counts| (name, counts)));
        consumers.chain([(String::new(), unrouted)])
    }

    /// Updates the health gauges every second. Runs until dropped.
    pub(crate) async fn update_gauges(&self) {
        if !HAS_METRICS {
            return std::future::pending().await;
        }
        loop {
            let health = self.health();
            for ((_, source), (_, condition)) in self.0.sources.iter().zip(&health.sources) {
                source.meters.show(*condition == Condition::Up);
            }
            let stopped = [
                &health.consumers_with_open_breaker,
                &health.paused_consumers,
                &health.failing_consumers,
            ];
            let consumers = self.0.consumers.iter();
            let consumers = consumers
                .map(|(name, _)| (&**name, stopped.iter().any(|names| names.contains(name))));
            record_health(
                health.database == Condition::Up,
                health.needs_attention(),
                consumers,
            );
            tokio::time::sleep(Duration::from_secs(1)).await;
        }
    }

    pub(crate) fn database(&self) -> &ConditionTracker {
        &self.0.database
    }

    pub(crate) fn set_paused(&self, consumers: &BTreeSet<String>) {
        *lock(&self.0.paused) = consumers.iter().cloned().collect();
    }

    pub(crate) fn set_commits_stalled(&self, are_stalled: bool) {
        self.0.are_commits_stalled.store(are_stalled, Relaxed);
    }

    pub(crate) fn set_standby_problem(&self, problem: Option<String>) {
        *lock(&self.0.standby_problem) = problem;
    }

    /// Logs an error that an operator must fix, and records it in [`Health::fault`].
    pub(crate) fn report_fault(&self, what: &str, error: &str) {
        tracing::error!(error, "{what}; the message will be retried");
        self.set_fault(format!("{what}: {error}"));
    }

    /// Logs a gap and adds it to [`Health::gaps`], unless the source has reported it before.
    pub(crate) fn report_gap(&self, source: &str, description: &str) {
        let text = format!("the source `{source}` has missed messages: {description}");
        let mut gaps = lock(&self.0.gaps);
        if gaps.get(source).is_none_or(|(_, known)| *known != text) {
            gaps.insert(source.to_owned(), (Instant::now(), text.clone()));
            drop(gaps);
            tracing::error!("{text}");
        }
    }

    /// Sets [`Health::fault`].
    pub(crate) fn set_fault(&self, text: String) {
        *lock(&self.0.fault) = Some((Instant::now(), text));
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

fn names(all: &Named<Counters>, predicate: fn(&Counters) -> bool) -> Vec<String> {
    let matching = all.iter().filter(|(_, counters)| predicate(counters));
    let names: BTreeSet<_> = matching.map(|(name, _)| name.clone()).collect();
    names.into_iter().collect()
}

impl fmt::Debug for Monitor {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Monitor")
            .field("total", &self.total())
            .field("health", &self.health())
            .finish()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::observe::event::Event;

    #[test]
    fn ten_unknown_commits_in_a_row_raise_an_alert() {
        let counters = Arc::new(Counters::new("billing"));
        let consumers = vec![("billing".to_owned(), Arc::clone(&counters))];
        let monitor = Monitor::new(
            consumers,
            Vec::new(),
            Vec::new(),
            None,
            CancellationToken::new(),
        );
        (0..10).for_each(|_| counters.count(Event::UnknownCommit));
        assert!(monitor.health().alerts()[0].contains("commits"));
        counters.count(Event::Duplicate);
        assert!(!monitor.health().needs_attention());
    }

    #[test]
    fn handlers_of_one_consumer_are_counted_together() {
        let counted = |name: &str, events: &[Event]| {
            let counters = Counters::new(name);
            events.iter().for_each(|event| counters.count(*event));
            (name.to_owned(), Arc::new(counters))
        };
        let handler = || counted("billing", &[Event::Processed, Event::Failure]);
        let monitor = Monitor::new(
            vec![handler(), handler()],
            vec![counted("orders", &[Event::DeadLetter])],
            Vec::new(),
            None,
            CancellationToken::new(),
        );
        let counts = monitor.consumer("billing").unwrap();
        assert_eq!((counts.processed, counts.failures), (2, 2));
        assert_eq!(monitor.total().dead_letters, 1);
        assert_eq!(monitor.consumer("other"), None);
        assert!(!monitor.health().is_ready(), "no connection was made yet");
    }
}
