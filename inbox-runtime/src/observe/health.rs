//! Shall this instance get traffic, and must somebody look?

use std::error::Error;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use super::counts::ALERT_THRESHOLD;
use crate::db::FailureText;

/// The state of an inbox. [`is_ready`](Self::is_ready) and [`needs_attention`](Self::needs_attention) sum it up.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Health {
    /// Whether its shutdown has begun, or is over.
    pub is_stopping: bool,
    /// The database.
    pub database: Condition,
    /// Each source by its name.
    pub sources: Vec<(String, Condition)>,
    /// The sources whose [circuit breaker](crate::CircuitBreaker) is open, because no handler takes their messages.
    pub sources_with_open_breaker: Vec<String>,
    /// The consumers with a handler whose [circuit breaker](crate::CircuitBreaker) is open.
    pub consumers_with_open_breaker: Vec<String>,
    /// The consumers that an operator has [paused](crate::Admin::pause).
    pub paused_consumers: Vec<String>,
    /// Consumers with a handler whose last ten tries all failed, as when a partner is away. It is shown
    /// until this instance has a success of its own.
    pub failing_consumers: Vec<String>,
    /// Dead letters since the last minute without one, as when one type among several has no handler.
    pub recent_dead_letters: u64,
    /// Whether the outbox has a dead letter, or a message that has waited for a minute. [`Monitor::relay`] says more.
    ///
    /// [`Monitor::relay`]: crate::Monitor::relay
    pub is_outbox_stuck: bool,
    /// The latest fault of the last minute that keeps a message waiting until a person repairs it: a missing table or
    /// privilege, a dead letter that cannot be stored.
    pub fault: Option<String>,
}

impl Health {
    /// Shall this instance get traffic? Yes if it reaches its database and its sources, and is not stopping.
    ///
    /// What handlers do plays no part, nor does the relay's broker: a partner that is away would take all instances out at once.
    #[must_use]
    pub fn is_ready(&self) -> bool {
        !self.is_stopping && self.servers().all(|server| *server == Condition::Up)
    }

    /// Must somebody look? Yes if anything is down, open, paused, failing, stuck or at fault, and from ten recent dead letters on.
    /// Starting and stopping are no reasons.
    ///
    /// Nothing is lost meanwhile, so let an alert wait some minutes for what passes by itself.
    #[must_use]
    pub fn needs_attention(&self) -> bool {
        !self.alerts().is_empty()
    }

    /// Why it [needs attention](Self::needs_attention), one sentence for each reason.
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
                "has an open circuit breaker: no handler takes its messages",
            ),
            (
                "consumer",
                &self.consumers_with_open_breaker,
                "has an open circuit breaker: every recent message failed permanently",
            ),
            ("consumer", &self.paused_consumers, "is paused"),
            (
                "consumer",
                &self.failing_consumers,
                "fails on every message",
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
                "{dead_letters} deliveries have ended in a dead letter lately; a minute without one ends this"
            ));
        }
        if self.is_outbox_stuck {
            alerts
                .push("the outbox has a dead letter, or a message that does not go out".to_owned());
        }
        alerts.extend(self.fault.clone());
        alerts
    }

    fn servers(&self) -> impl Iterator<Item = &Condition> {
        let sources = self.sources.iter().map(|(_, source)| source);
        sources.chain([&self.database])
    }
}

/// Whether something outside of the process can be reached.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub enum Condition {
    /// Not asked yet, or on the way to it.
    Starting,
    /// It answers, or is a source that stays closed for a paused consumer.
    Up,
    /// It does not; it is tried again, ever less often, up to every 5 s.
    Down {
        /// For how long.
        since: Duration,
        /// How many tries failed.
        failures: u32,
        /// What the last one answered.
        error: String,
    },
}

/// The condition of one server.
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
    /// It answered.
    pub(crate) fn record_up(&self) {
        *self.lock() = LastResult::Up;
    }

    /// It did not answer, or broke off.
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
    fn what_is_down_tells_since_when_and_how_often_it_was_tried() {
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
