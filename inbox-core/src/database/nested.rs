//! Notices an interrupted nested `commit`, after which sqlx 0.9.1 can undo earlier writes on PostgreSQL.
//!
//! sqlx names a savepoint after its depth, and does not release one that it has rolled back to. If a `commit` is
//! dropped after its RELEASE was sent, sqlx still rolls back to that name. That aborts the transaction, unless such a
//! *stale* savepoint exists. MySQL replaces a savepoint of the same name, and on SQLite sqlx omits that rollback.
//!
//! [`Tx`](crate::Tx) releases the savepoints that it rolls back itself, but cannot see how sqlx's `Transaction` ends.
//! Each of those therefore sets a *mark*, which only its commit keeps. If the next one misses the mark, it hides the
//! stale savepoint behind a *trap*: a savepoint of the same name, in which `inbox.interrupted` is on. Only the faulty
//! rollback can reach a trap, so a handler's own `ROLLBACK TO` is never mistaken for it.

#![cfg_attr(not(feature = "postgres"), allow(dead_code))]

use std::collections::BTreeMap;

#[cfg(feature = "postgres")]
use sqlx::{AssertSqlSafe, Executor as _, PgConnection, Postgres, Row as _};

#[cfg(feature = "postgres")]
use crate::driver;

/// Returns a row after a rollback to a trap.
const IF_TRAPPED: &str = "SELECT WHERE current_setting('inbox.interrupted', true) = 'on'";

/// What is known about the nested transactions of one transaction.
#[derive(Debug, Default)]
pub struct Nested {
    /// For each depth, the mark that the server has unless a savepoint may have become stale.
    marks: BTreeMap<usize, u64>,
    has_trap: bool,
    is_interrupted: bool,
}

impl Nested {
    /// Expects a mark that the server does not have yet, and returns it. The first is 1.
    pub(crate) fn next_mark(&mut self, depth: usize) -> u64 {
        let mark = self.marks.entry(depth).or_default();
        *mark += 1;
        *mark
    }
}

#[cfg(feature = "postgres")]
impl Nested {
    /// Marks the nested transaction that has just begun, and sets a trap below it if necessary.
    ///
    /// Not cancel safe, like the `begin` itself: the attempt may then fail.
    pub(super) async fn guard(&mut self, conn: &mut PgConnection) -> sqlx::Result<()> {
        let depth = driver::depth::<Postgres>(conn);
        let (name, mark) = (format!("inbox.nested_{depth}"), self.next_mark(depth));
        let (set_mark, previous) = (format!("SET LOCAL {name} = {mark}"), mark - 1);
        let check = format!(
            "SELECT current_setting('{name}', true) IS DISTINCT FROM '{previous}', EXISTS ({IF_TRAPPED}); {set_mark}"
        );
        let row = conn.fetch_one(AssertSqlSafe(check)).await?;
        self.is_interrupted |= row.try_get::<bool, _>(1)?;
        if previous == 0 || self.is_interrupted || !row.try_get::<bool, _>(0)? {
            return Ok(());
        }
        let savepoint = driver::begin_statement(depth.saturating_sub(1));
        let savepoint = savepoint.as_str();
        // The rollback takes the mark back, which must exist only inside the nested transaction.
        let trap = format!(
            "ROLLBACK TO {savepoint}; RELEASE {savepoint}; SET LOCAL inbox.interrupted = on; {savepoint}; \
             SET LOCAL inbox.interrupted = off; {savepoint}; {set_mark}"
        );
        // If this stops after the RELEASE, sqlx rolls back to the stale savepoint.
        self.is_interrupted = true;
        conn.execute(AssertSqlSafe(trap)).await?;
        (self.has_trap, self.is_interrupted) = (true, false);
        Ok(())
    }

    /// Returns `true` if sqlx may have rolled back too far. Asks the server only if there is a trap.
    pub(crate) async fn is_interrupted(&self, conn: &mut PgConnection) -> sqlx::Result<bool> {
        Ok(
            self.is_interrupted
                || self.has_trap && conn.fetch_optional(IF_TRAPPED).await?.is_some(),
        )
    }
}
