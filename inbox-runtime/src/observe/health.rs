//! Readiness and health alerts.

use std::error::Error;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use super::counts::ALERT_THRESHOLD;
use crate::db::FailureText;

/// A snapshot of an inbox's health. Returned by [`Monitor::health`](crate::Monitor::health).
///
/// Use [`is_ready`](Self::is_ready) for readiness probes, and [`needs_attention`](Self::needs_attention) for alerting.
///
/// # Examples
///
/// ```
/// # fn example(monitor: inbox_runtime::Monitor) {
/// let health = monitor.health();
/// let probe_status = if health.is_ready() { 200 } else { 503 };
/// for alert in health.alerts() {
///     eprintln!("{alert}");
/// }
/// # }
/// ```
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Health {
    /// Whether shutdown has started or finished.
    pub is_stopping: bool,
    /// Whether the database is reachable.
    pub database: Condition,
    /// The name of each source, and whether it is reachable.
    pub sources: Vec<(String, Condition)>,
    /// The sources whose [circuit breaker](crate::CircuitBreaker) is open because their messages match no handler,
    /// or because their transform keeps failing.
    pub sources_with_open_breaker: Vec<String>,
    /// The ordered sources that are [held](crate::SourceConfig::max_hold) by a message whose transform keeps failing.
    pub held_sources: Vec<String>,
    /// A description of each [gap](crate::adapter::Gap) that a source reported in the last hour.
    pub gaps: Vec<String>,
    /// The consumers with a handler whose [circuit breaker](crate::CircuitBreaker) is open.
    pub consumers_with_open_breaker: Vec<String>,
    /// The consumers that an operator has [paused](crate::Admin::pause).
    pub paused_consumers: Vec<String>,
    /// The consumers with a handler that failed ten times in a row, for example because a dependency is unavailable.
    ///
    /// A consumer stays in this list until that handler processes or dead-letters a message in this process.
    pub failing_consumers: Vec<String>,
    /// The number of recent dead letters. Each handler's count resets after a minute without a new dead letter.
    ///
    /// This reveals problems that affect only some messages, such as one message type that has no handler.
    pub recent_dead_letters: u64,
    /// Whether the outbox has a dead letter, or a message that has waited for a minute or more. See [`Monitor::relay`]
    /// for details.
    ///
    /// [`Monitor::relay`]: crate::Monitor::relay
    pub is_outbox_stuck: bool,
    /// Whether a commit timed out and a trial commit has not succeeded yet, or ten commits in a row had an unknown
    /// outcome.
    pub are_commits_stalled: bool,
    /// The reason why the inbox has waited for its [standbys](crate::Durability) for two seconds or more.
    pub standby_problem: Option<String>,
    /// The latest error in the last minute that keeps messages waiting, or soon will, until an operator fixes it.
    ///
    /// Examples are a missing table, a missing privilege, and a dead letter that cannot be stored.
    pub fault: Option<String>,
}

impl Health {
    /// Returns `true` if the database and all sources are up, and shutdown has not started.
    ///
    /// Handler failures and the relay's broker do not affect readiness. Otherwise, one unavailable dependency would
    /// take every instance out of service at the same time.
    #[must_use]
    pub fn is_ready(&self) -> bool {
        !self.is_stopping && self.servers().all(|server| *server == Condition::Up)
    }

    /// Returns `true` if there are any [alerts](Self::alerts). Starting up and shutting down do not raise alerts.
    ///
    /// Only a [gap](Self::gaps) means that messages were lost, and many problems resolve themselves. Wait a few minutes
    /// before you notify an operator.
    #[must_use]
    pub fn needs_attention(&self) -> bool {
        !self.alerts().is_empty()
    }

    /// Returns one sentence for each problem that needs attention.
    ///
    /// Each of these conditions raises an alert:
    ///
    /// - The database or a source is down.
    /// - A circuit breaker is open.
    /// - A source is [held](Self::held_sources), or has a [gap](Self::gaps).
    /// - A consumer is paused or [failing](Self::failing_consumers).
    /// - There are at least ten [recent dead letters](Self::recent_dead_letters).
    /// - The outbox is [stuck](Self::is_outbox_stuck).
    /// - Commits are [stalled](Self::are_commits_stalled), or a [standby](Self::standby_problem) is missing or lags.
    /// - There is a [`fault`](Self::fault).
    #[must_use]
    pub fn alerts(&self) -> Vec<String> {
        let down = |server: &str, condition: &Condition| match condition {
            Condition::Down { since, error, .. } => Some(format!(
                "{server} has been down for {} s: {error}",
                since.as_secs()
            )),
            _ => None,
        };
        let mut alerts = Vec::from_iter(down("the database", &self.database));
        for (name, source) in &self.sources {
            alerts.extend(down(&format!("the source `{name}`"), source));
        }
        for (kind, names, state) in [
            (
                "source",
                &self.sources_with_open_breaker,
                "has an open circuit breaker: its messages match no handler, or its transform keeps failing",
            ),
            (
                "consumer",
                &self.consumers_with_open_breaker,
                "has an open circuit breaker: every recent message failed permanently",
            ),
            (
                "source",
                &self.held_sources,
                "is held to keep its order, until a failing transform succeeds or reaches its `max_hold`; to \
                 dead-letter the message now, run `inbox consumers close-breaker CONSUMER`",
            ),
            ("consumer", &self.paused_consumers, "is paused"),
            (
                "consumer",
                &self.failing_consumers,
                "is failing on every message",
            ),
        ] {
            alerts.extend(
                names
                    .iter()
                    .map(|name| format!("the {kind} `{name}` {state}")),
            );
        }
        let dead_letters = self.recent_dead_letters;
        if dead_letters >= ALERT_THRESHOLD.into() {
            alerts.push(format!(
                "{dead_letters} messages were dead-lettered recently; this alert clears after a minute without a new \
                 one"
            ));
        }
        if self.is_outbox_stuck {
            alerts.push(
                "the outbox has a dead letter, or a message that has waited for at least a minute"
                    .to_owned(),
            );
        }
        if self.are_commits_stalled {
            alerts.push(
                "the database does not confirm commits; check its synchronous standbys, its disk and the network"
                    .to_owned(),
            );
        }
        alerts.extend(self.gaps.iter().cloned());
        alerts.extend(self.standby_problem.clone());
        alerts.extend(self.fault.clone());
        alerts
    }

    fn servers(&self) -> impl Iterator<Item = &Condition> {
        let sources = self.sources.iter().map(|(_, source)| source);
        sources.chain([&self.database])
    }
}

/// The state of the connection to a database or a broker.
///
/// # Examples
///
/// ```
/// # use inbox_runtime::{Monitor, monitor::Condition};
/// # fn example(monitor: Monitor) {
/// if let Condition::Down { error, .. } = &monitor.health().database {
///     println!("the database is down: {error}");
/// }
/// # }
/// ```
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub enum Condition {
    /// The first connection attempt has not finished yet.
    Starting,
    /// The server is reachable. A source that is closed because its consumer is paused also counts as up.
    Up,
    /// The server is unreachable. The inbox keeps trying to reconnect, with a backoff of up to 5 seconds.
    Down {
        /// How long the server has been down.
        since: Duration,
        /// The number of consecutive failures.
        failures: u32,
        /// The most recent error.
        error: String,
    },
}

/// Tracks the [`Condition`] of one server.
#[derive(Debug, Default)]
pub(crate) struct ConditionTracker(Mutex<LastResult>);

#[derive(Debug, Default)]
enum LastResult {
    #[default]
    Unknown,
    Up,
    Down {
        since: Instant,
        failures: u32,
        error: String,
    },
}

impl ConditionTracker {
    pub(crate) fn record_up(&self) {
        *self.lock() = LastResult::Up;
    }

    pub(crate) fn record_down(&self, error: &(dyn Error + 'static)) {
        let mut seen = self.lock();
        let (since, before) = match &*seen {
            LastResult::Down {
                since, failures, ..
            } => (*since, *failures),
            LastResult::Unknown | LastResult::Up => (Instant::now(), 0),
        };
        *seen = LastResult::Down {
            since,
            failures: before.saturating_add(1),
            error: FailureText::of_error(error).as_str().to_owned(),
        };
    }

    pub(super) fn condition(&self) -> Condition {
        match &*self.lock() {
            LastResult::Unknown => Condition::Starting,
            LastResult::Up => Condition::Up,
            LastResult::Down {
                since,
                failures,
                error,
            } => Condition::Down {
                since: since.elapsed(),
                failures: *failures,
                error: error.clone(),
            },
        }
    }

    fn lock(&self) -> MutexGuard<'_, LastResult> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_server_that_is_down_reports_its_failures_and_last_error() {
        let tracker = ConditionTracker::default();
        assert_eq!(tracker.condition(), Condition::Starting);
        tracker.record_down(&std::io::Error::other("first"));
        tracker.record_down(&std::io::Error::other("second"));
        assert!(matches!(
            tracker.condition(),
            Condition::Down { failures: 2, error, .. } if error == "second"
        ));
        tracker.record_up();
        assert_eq!(tracker.condition(), Condition::Up);
    }
}
