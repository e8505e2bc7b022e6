//! A worker's connection: it writes only in our transactions, and nothing of one handler reaches the next.

use std::fmt;
use std::time::Duration;

use futures_util::future::BoxFuture;
use inbox_core::Isolation;
use sqlx::Pool;

use super::dialect::Dialect;

/// How long ending a statement over another connection may take.
pub(super) const INTERRUPT_TIMEOUT: Duration = Duration::from_secs(10);

/// What a transaction must state when it begins.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct TransactionOptions {
    /// The isolation level.
    pub isolation: Isolation,
    /// How long the claim may wait for a copy that is in work elsewhere.
    pub claim_timeout: Duration,
    /// How long the transaction may sit idle before the server ends it: what frees the locks of a process
    /// that the network has cut off.
    pub idle_limit: Duration,
}

/// How a database runs a worker's session. After an error of any method but `begin` and `commit`, it must be closed.
pub(crate) trait Sessions: Dialect {
    /// What is known of a session.
    type State: fmt::Debug + Send + Sync + 'static;

    /// Prepares a connection that was taken from `pool`.
    fn prepare(
        conn: &mut Self::Connection,
        statements: &Self::Statements,
        pool: &Pool<Self>,
    ) -> impl Future<Output = sqlx::Result<Self::State>> + Send;

    /// Makes the connection fit to go back to the pool.
    fn reset(
        conn: &mut Self::Connection,
        statements: &Self::Statements,
        state: &mut Self::State,
    ) -> impl Future<Output = sqlx::Result<()>> + Send;

    /// Removes what handlers left on the session, ahead of the next transaction, which would do so otherwise.
    fn clean_up(
        conn: &mut Self::Connection,
        statements: &Self::Statements,
        state: &mut Self::State,
    ) -> impl Future<Output = sqlx::Result<()>> + Send;

    /// The text that begins a transaction with these options.
    fn begin_text(statements: &Self::Statements, options: &TransactionOptions) -> String;

    /// Begins a transaction with such a text, on a clean session.
    fn begin(
        conn: &mut Self::Connection,
        statements: &Self::Statements,
        state: &mut Self::State,
        begin: &str,
    ) -> impl Future<Output = sqlx::Result<()>> + Send;

    /// Commits without a fence.
    fn commit(
        conn: &mut Self::Connection,
        statements: &Self::Statements,
        state: &mut Self::State,
    ) -> impl Future<Output = sqlx::Result<()>> + Send;

    /// Rolls back whatever is open, savepoints included.
    fn roll_back(
        conn: &mut Self::Connection,
        statements: &Self::Statements,
        state: &mut Self::State,
    ) -> impl Future<Output = sqlx::Result<()>> + Send;

    /// Ends a running statement, where closing the connection does not. The future takes some seconds at most.
    fn interrupt(_state: &Self::State) -> Option<BoxFuture<'static, ()>> {
        None
    }

    /// Notes that a handler may have changed the session beyond its transaction.
    fn mark_dirty(_state: &mut Self::State) {}

    /// Whether a handler changed what cannot be set back, so that the session must be closed.
    fn is_spent(_state: &Self::State) -> bool {
        false
    }
}
