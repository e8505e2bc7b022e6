//! Lets a test make one statement of a handler fail.

use std::sync::{Mutex, MutexGuard, PoisonError};

/// Counts the statements that handlers run outside of savepoints, and fails the one that was asked for.
#[derive(Debug, Default)]
pub struct StatementFault(Mutex<State>);

#[derive(Debug, Default)]
enum State {
    #[default]
    Off,
    /// So many statements still succeed.
    After(usize),
    /// This one has failed.
    Failed(String),
}

impl StatementFault {
    /// Lets so many statements succeed, and the next one fail.
    pub fn after(&self, statements: usize) {
        *self.lock() = State::After(statements);
    }

    /// Fails no more, and returns the statement that it has failed.
    pub fn take(&self) -> Option<String> {
        match std::mem::take(&mut *self.lock()) {
            State::Failed(statement) => Some(statement),
            State::Off | State::After(_) => None,
        }
    }

    /// Counts a statement. Returns whether it is to be [struck](Self::inject).
    pub(crate) fn is_due(&self) -> bool {
        let state = &mut *self.lock();
        let State::After(left) = *state else {
            return false;
        };
        *state = left.checked_sub(1).map_or(State::Off, State::After);
        left == 0
    }

    /// The error of an outage, which costs the message no attempt.
    pub(crate) fn inject(&self, statement: &str) -> sqlx::Error {
        *self.lock() = State::Failed(statement.to_owned());
        sqlx::Error::PoolTimedOut
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
