//! Lets a test see the statements and loans of a handler, and make one statement fail.

use std::collections::BTreeSet;
use std::panic::Location;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering::Relaxed};

use parking_lot::Mutex;

/// Counts the statements that handlers run outside savepoints, and fails a chosen one.
#[derive(Debug, Default)]
pub struct StatementFault {
    state: Mutex<State>,
    /// The SQL of all statements, including those in savepoints.
    recorded: Mutex<BTreeSet<String>>,
    /// The code that borrowed the connection, whose statements bypass this fault.
    borrowers: Mutex<BTreeSet<&'static Location<'static>>>,
    has_skipped: AtomicBool,
    was_swallowed: AtomicBool,
    open_loans: AtomicUsize,
    has_unused_loan: AtomicBool,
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
        *self.state.lock() = State::After(statements);
    }

    /// Disables the fault, and returns the statement that it failed, if any.
    pub fn take(&self) -> Option<String> {
        match std::mem::take(&mut *self.state.lock()) {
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
        let state = &mut *self.state.lock();
        let State::After(left) = *state else {
            return false;
        };
        *state = left.checked_sub(1).map_or(State::Off, State::After);
        left == 0
    }

    /// Records the statement and returns an outage error, which does not count as an attempt.
    pub(crate) fn inject(&self, statement: &str) -> sqlx::Error {
        *self.state.lock() = State::Failed(statement.to_owned());
        sqlx::Error::PoolTimedOut
    }

    /// Returns `true` if a transaction has reached its commit after the fault, since the last call.
    pub fn take_swallowed(&self) -> bool {
        self.was_swallowed.swap(false, Relaxed)
    }

    pub(crate) fn record_swallowed(&self) {
        self.was_swallowed.store(true, Relaxed);
    }

    /// Returns the SQL of the statements that handlers have run.
    pub fn statements(&self) -> Vec<String> {
        self.recorded.lock().iter().cloned().collect()
    }

    /// Returns `true` if a statement was skipped because it ran in a savepoint.
    pub fn has_skipped(&self) -> bool {
        self.has_skipped.load(Relaxed)
    }

    /// Returns the places in the source code that borrowed the connection of a handler's transaction.
    pub fn borrowers(&self) -> Vec<&'static Location<'static>> {
        self.borrowers.lock().iter().copied().collect()
    }

    /// Returns `true` while a handler is lending its transaction.
    pub fn has_open_loan(&self) -> bool {
        self.open_loans.load(Relaxed) > 0
    }

    /// Returns `true` if a loan has succeeded without any connection since the last call.
    pub fn take_unused_loan(&self) -> bool {
        self.has_unused_loan.swap(false, Relaxed)
    }

    pub(crate) fn record_borrower(&self, place: &'static Location<'static>) {
        self.borrowers.lock().insert(place);
    }

    #[cfg(any(feature = "postgres", feature = "sqlite", feature = "mysql"))]
    pub(crate) fn record(&self, statement: &str) {
        self.recorded.lock().insert(statement.to_owned());
    }
}

/// A call of `inbox_lend::lend` that is running in the test kit.
#[derive(Debug)]
pub struct WatchedLoan(Arc<StatementFault>);

impl WatchedLoan {
    pub(crate) fn new(fault: Arc<StatementFault>) -> Self {
        fault.open_loans.fetch_add(1, Relaxed);
        Self(fault)
    }

    /// Records that the loan has succeeded although nothing connected to it.
    pub fn record_unused(&self) {
        self.0.has_unused_loan.store(true, Relaxed);
    }
}

impl Drop for WatchedLoan {
    fn drop(&mut self) {
        self.0.open_loans.fetch_sub(1, Relaxed);
    }
}
