//! Whether database and sources can be reached.

use std::error::Error;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use inbox_core::FailureText;

/// Whether an inbox can do its work.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Health {
    /// The database.
    pub database: Condition,
    /// Each source by its name.
    pub sources: Vec<(String, Condition)>,
    /// Consumers so many of whose messages failed in a row that they make no more dead letters
    /// ([`broken_after`](crate::InboxBuilder::broken_after)).
    pub broken_consumers: Vec<String>,
}

impl Health {
    /// Whether anything is not as it should be. Nothing is lost meanwhile: what cannot be done now waits.
    #[must_use]
    pub fn is_degraded(&self) -> bool {
        self.database != Condition::Up
            || self
                .sources
                .iter()
                .any(|(_, source)| *source != Condition::Up)
            || !self.broken_consumers.is_empty()
    }
}

/// Whether something outside of the process can be reached.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub enum Condition {
    /// Not asked yet, or on the way to it.
    Starting,
    /// It answers.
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
pub(crate) struct Watched(Mutex<Seen>);

#[derive(Debug, Default)]
enum Seen {
    #[default]
    Nothing,
    Up,
    Down {
        since: Instant,
        failures: u32,
        error: String,
    },
}

impl Watched {
    /// It answered.
    pub(crate) fn note_up(&self) {
        *self.lock() = Seen::Up;
    }

    /// It did not answer, or broke off.
    pub(crate) fn note_down(&self, error: &(dyn Error + 'static)) {
        let mut seen = self.lock();
        let (since, before) = match &*seen {
            Seen::Down {
                since, failures, ..
            } => (*since, *failures),
            Seen::Nothing | Seen::Up => (Instant::now(), 0),
        };
        *seen = Seen::Down {
            since,
            failures: before.saturating_add(1),
            error: FailureText::of_error(error).as_str().to_owned(),
        };
    }

    pub(super) fn condition(&self) -> Condition {
        match &*self.lock() {
            Seen::Nothing => Condition::Starting,
            Seen::Up => Condition::Up,
            Seen::Down {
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

    fn lock(&self) -> MutexGuard<'_, Seen> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_is_down_tells_since_when_and_how_often_it_was_tried() {
        let watched = Watched::default();
        assert_eq!(watched.condition(), Condition::Starting);
        watched.note_down(&std::io::Error::other("first"));
        watched.note_down(&std::io::Error::other("second"));
        assert!(matches!(
            watched.condition(),
            Condition::Down { failures: 2, error, .. } if error == "second"
        ));
        watched.note_up();
        assert_eq!(watched.condition(), Condition::Up);
    }
}
