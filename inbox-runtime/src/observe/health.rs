//! Readiness, and the state of each server.

use std::error::Error;
use std::time::{Duration, Instant};

use parking_lot::Mutex;

use super::alerts::{Alert, AlertDetail, AlertKind, Alerts, Subject};
use crate::db::FailureText;

/// A snapshot of an inbox's health. Returned by [`Monitor::health`](crate::monitor::Monitor::health).
///
/// Use [`is_ready`](Self::is_ready) for readiness probes, and [`needs_attention`](Self::needs_attention) for alerting.
///
/// # Examples
///
/// ```
/// # fn example(monitor: inbox_runtime::monitor::Monitor) {
/// let health = monitor.health();
/// let probe_status = if health.is_ready() { 200 } else { 503 };
/// for alert in health.alerts {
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
    /// The problems that need attention, at most one for each kind and subject.
    ///
    /// These are the process's own alerts, and those of [`Admin::status`](crate::admin::Admin::status) that concern its
    /// consumers, their sources, the outbox or the purge. The latter quote no errors, follow within a few
    /// [reports](crate::InboxBuilder::report_interval), and are missing unless the inbox is running with reports on.
    pub alerts: Vec<Alert>,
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
    /// Only [`AlertKind::MessagesMissed`] means that messages were lost, and many problems resolve themselves. Wait a
    /// few minutes before you notify an operator.
    #[must_use]
    pub fn needs_attention(&self) -> bool {
        !self.alerts.is_empty()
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
/// # use inbox_runtime::monitor::{Condition, Monitor};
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
pub(crate) struct ConditionTracker {
    last: Mutex<LastResult>,
    /// The alert to raise while the server is down, and its symptom.
    alert: Option<(Alerts, AlertKind, String)>,
}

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
    pub(super) fn of_database(alerts: &Alerts) -> Self {
        // A locked table or an exhausted pool looks the same from here, so this does not say that the server is down.
        let problem = "the inbox cannot use the database".to_owned();
        Self {
            last: Mutex::default(),
            alert: Some((alerts.clone(), AlertKind::DatabaseUnavailable, problem)),
        }
    }

    pub(crate) fn of_source(alerts: &Alerts, source: &str) -> Self {
        let subject = Subject::source(source);
        let problem = format!("{} is down", subject.describe());
        Self {
            last: Mutex::default(),
            alert: Some((alerts.about(subject), AlertKind::SourceDown, problem)),
        }
    }

    pub(crate) fn record_up(&self) {
        let mut seen = self.last.lock();
        if let LastResult::Down { .. } = *seen
            && let Some((alerts, kind, _)) = &self.alert
        {
            alerts.set(*kind, None);
        }
        *seen = LastResult::Up;
    }

    pub(crate) fn record_down(&self, error: &(dyn Error + 'static)) {
        let mut seen = self.last.lock();
        let (since, before) = match &*seen {
            LastResult::Down {
                since, failures, ..
            } => (*since, *failures),
            LastResult::Unknown | LastResult::Up => (Instant::now(), 0),
        };
        let error = FailureText::of_error(error).as_str().to_owned();
        if let Some((alerts, kind, problem)) = &self.alert {
            alerts.set(*kind, Some(AlertDetail::new(problem).cause(&error)));
        }
        *seen = LastResult::Down {
            since,
            failures: before.saturating_add(1),
            error,
        };
    }

    pub(crate) fn is_down(&self) -> bool {
        matches!(*self.last.lock(), LastResult::Down { .. })
    }

    pub(crate) fn is_down_with(&self, text: &FailureText) -> bool {
        matches!(&*self.last.lock(), LastResult::Down { error, .. } if error == text.as_str())
    }

    pub(super) fn condition(&self) -> Condition {
        match &*self.last.lock() {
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
