//! Lets a test make one statement of a handler fail.

use std::sync::{Mutex, MutexGuard, PoisonError};

/// Counts the statements that handlers run outside savepoints, and fails a chosen one.
#[derive(Debug, Default)]
pub struct StatementFault(Mutex<State>);

#[derive(Debug, Default)]
enum State {
    #[default]
    Off,
    /// This many more statements succeed.
    After(usize),
    /// The statement that failed.
    Failed(String),
}

impl StatementFault {
    /// Lets `statements` statements succeed, and fails the next one.
    pub fn after(&self, statements: usize) {
        *self.lock() = State::After(statements);
    }

    /// Disables the fault, and returns the statement that it failed, if any.
    pub fn take(&self) -> Option<String> {
        match std::mem::take(&mut *self.lock()) {
            State::Failed(statement) => Some(statement),
            State::Off | State::After(_) => None,
        }
    }

    /// Counts a statement, and returns `true` if it must fail.
    pub(crate) fn is_due(&self) -> bool {
        let state = &mut *self.lock();
        let State::After(left) = *state else {
            return false;
        };
        *state = left.checked_sub(1).map_or(State::Off, State::After);
        left == 0
    }

    /// Records the statement and returns an outage error, which does not count as an attempt.
    pub(crate) fn inject(&self, statement: &str) -> sqlx::Error {
        *self.lock() = State::Failed(statement.to_owned());
        sqlx::Error::PoolTimedOut
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
