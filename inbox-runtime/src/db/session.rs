//! A worker's connection. It writes only inside the inbox's transactions.
//!
//! Session state belongs to the application. The inbox sets only what it needs for its claims and commits.

use std::fmt;
use std::time::Duration;

use futures_util::future::BoxFuture;
use inbox_core::Isolation;
use sqlx::Pool;

use super::dialect::Dialect;

/// The timeout for canceling a statement from another connection.
pub(super) const INTERRUPT_TIMEOUT: Duration = Duration::from_secs(10);

/// How long after a handler's timeout the server ends an idle transaction.
pub(crate) const IDLE_MARGIN: Duration = Duration::from_secs(30);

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

    /// Undoes the inbox's changes to the connection, so that it can return to the pool.
    fn reset(
        conn: &mut Self::Connection,
        statements: &Self::Statements,
        state: &mut Self::State,
    ) -> impl Future<Output = sqlx::Result<()>> + Send;

    /// Returns the SQL that begins a transaction with these options.
    fn begin_text(statements: &Self::Statements, options: &TransactionOptions) -> String;

    /// Begins a transaction with SQL from `begin_text`.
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
}
