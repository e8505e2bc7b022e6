//! Lets a test see the statements of a handler, and make one of them fail.

use std::collections::BTreeSet;
use std::panic::Location;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::sync::{Mutex, MutexGuard, PoisonError};

/// Counts the statements that handlers run outside savepoints, and fails a chosen one.
#[derive(Debug, Default)]
pub struct StatementFault {
    state: Mutex<State>,
    /// The SQL of all statements, including those in savepoints.
    recorded: Mutex<BTreeSet<String>>,
    /// The code that borrowed the connection, whose statements bypass this fault.
    borrowers: Mutex<BTreeSet<&'static Location<'static>>>,
    has_skipped: AtomicBool,
}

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
        *lock(&self.state) = State::After(statements);
    }

    /// Disables the fault, and returns the statement that it failed, if any.
    pub fn take(&self) -> Option<String> {
        match std::mem::take(&mut *lock(&self.state)) {
            State::Failed(statement) => Some(statement),
            State::Off | State::After(_) => None,
        }
    }

    /// Counts a statement, and returns `true` if it must fail. Skips one in a savepoint, because a handler may recover
    /// from its error.
    pub(crate) fn is_due(&self, is_in_savepoint: bool) -> bool {
        if is_in_savepoint {
            self.has_skipped.store(true, Relaxed);
            return false;
        }
        let state = &mut *lock(&self.state);
        let State::After(left) = *state else {
            return false;
        };
        *state = left.checked_sub(1).map_or(State::Off, State::After);
        left == 0
    }

    /// Records the statement and returns an outage error, which does not count as an attempt.
    pub(crate) fn inject(&self, statement: &str) -> sqlx::Error {
        *lock(&self.state) = State::Failed(statement.to_owned());
        sqlx::Error::PoolTimedOut
    }

    /// Returns the SQL of the statements that handlers have run.
    pub fn statements(&self) -> Vec<String> {
        lock(&self.recorded).iter().cloned().collect()
    }

    /// Returns `true` if a statement was skipped because it ran in a savepoint.
    pub fn has_skipped(&self) -> bool {
        self.has_skipped.load(Relaxed)
    }

    /// Returns the places in the source code that borrowed the connection of a handler's transaction.
    pub fn borrowers(&self) -> Vec<&'static Location<'static>> {
        lock(&self.borrowers).iter().copied().collect()
    }

    pub(crate) fn record_borrower(&self, place: &'static Location<'static>) {
        lock(&self.borrowers).insert(place);
    }

    #[cfg(any(feature = "postgres", feature = "sqlite", feature = "mysql"))]
    pub(crate) fn record(&self, statement: &str) {
        lock(&self.recorded).insert(statement.to_owned());
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
