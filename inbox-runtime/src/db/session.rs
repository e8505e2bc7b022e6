//! A worker's connection. It writes only inside the inbox's transactions, and is cleaned up between them.

use std::fmt;
use std::time::Duration;

use futures_util::future::BoxFuture;
use inbox_core::Isolation;
use sqlx::Pool;

use super::dialect::Dialect;

/// The timeout for canceling a statement from another connection.
pub(super) const INTERRUPT_TIMEOUT: Duration = Duration::from_secs(10);

/// The settings that a transaction begins with.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct TransactionOptions {
    /// The isolation level.
    pub isolation: Isolation,
    /// How long the claim may wait for another process that is handling the same message.
    pub claim_timeout: Duration,
    /// How long the transaction may be idle before the server ends it. This frees the locks of a process that has lost
    /// its network connection.
    pub idle_limit: Duration,
}

/// The database-specific part of a worker's session. After an error from any method except `begin` and `commit`, the
/// session must be closed.
pub(crate) trait Sessions: Dialect {
    /// The client-side state of a session.
    type State: fmt::Debug + Send + Sync + 'static;

    /// Prepares a connection that was taken from `pool`.
    fn prepare(
        conn: &mut Self::Connection,
        statements: &Self::Statements,
        pool: &Pool<Self>,
    ) -> impl Future<Output = sqlx::Result<Self::State>> + Send;

    /// Restores the connection so that it can return to the pool.
    fn reset(
        conn: &mut Self::Connection,
        statements: &Self::Statements,
        state: &mut Self::State,
    ) -> impl Future<Output = sqlx::Result<()>> + Send;

    /// Removes the session state that handlers left behind. Otherwise the next transaction does this when it begins.
    fn clean_up(
        conn: &mut Self::Connection,
        statements: &Self::Statements,
        state: &mut Self::State,
    ) -> impl Future<Output = sqlx::Result<()>> + Send;

    /// Returns the SQL that begins a transaction with these options.
    fn begin_text(statements: &Self::Statements, options: &TransactionOptions) -> String;

    /// Cleans up the session if necessary, and begins a transaction with SQL from `begin_text`.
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

    /// Rolls back any open transaction, including its savepoints.
    fn roll_back(
        conn: &mut Self::Connection,
        statements: &Self::Statements,
        state: &mut Self::State,
    ) -> impl Future<Output = sqlx::Result<()>> + Send;

    /// Cancels a running statement, on databases where closing the connection does not. Takes a few seconds at most.
    fn interrupt(_state: &Self::State) -> Option<BoxFuture<'static, ()>> {
        None
    }

    /// Records that a handler may have made a change that outlasts its transaction.
    fn mark_dirty(_state: &mut Self::State) {}

    /// Returns `true` if a handler made a change that cannot be undone, so that the session must be closed.
    fn is_spent(_state: &Self::State) -> bool {
        false
    }
}
