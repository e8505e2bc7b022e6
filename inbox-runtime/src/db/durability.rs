//! The statements of the durability barrier. Only PostgreSQL has any.

use std::future::ready;

use super::session::Sessions;

/// Identifies a database server until it is restarted.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Server(pub(super) i64);

impl Server {
    /// Differs from every real server.
    pub(crate) const NONE: Self = Self(0);
}

/// The WAL positions that a primary and its standbys have flushed.
#[derive(Debug)]
pub(crate) struct Replication {
    pub(crate) server: Server,
    pub(crate) flushed: u64,
    /// The name and position of each connected physical standby.
    pub(crate) standbys: Vec<(String, u64)>,
}

/// The database-specific part of the durability barrier.
pub(crate) trait Replicating: Sessions {
    /// Whether the database has a barrier. The others must be configured to show only durable commits.
    const HAS_BARRIER: bool = false;

    /// Like `commit`, but also makes the rows that the transaction found as durable as those that it wrote.
    fn commit_found(
        conn: &mut Self::Connection,
        statements: &Self::Statements,
        state: &mut Self::State,
    ) -> impl Future<Output = sqlx::Result<()>> + Send {
        Self::commit(conn, statements, state)
    }

    /// Makes every later commit identify its [`server`](Self::server), as if the inbox had started with standbys.
    fn identify_commits(_statements: &Self::Statements) {}

    /// Returns the server of the session's last commit. It is known only if the inbox waits for standbys.
    fn server(_state: &Self::State) -> Option<Server> {
        None
    }

    /// Asks a connection for its server.
    fn read_server(
        _conn: &mut Self::Connection,
    ) -> impl Future<Output = sqlx::Result<Server>> + Send {
        ready(Ok(Server::NONE))
    }

    /// Makes every visible commit durable by the server's own rules, on a connection without a transaction.
    fn flush(
        _conn: &mut Self::Connection,
        _statements: &Self::Statements,
    ) -> impl Future<Output = sqlx::Result<Server>> + Send {
        ready(Ok(Server::NONE))
    }

    /// Reads the state of replication, on a connection without a transaction.
    fn replication(
        _conn: &mut Self::Connection,
        _statements: &Self::Statements,
    ) -> impl Future<Output = sqlx::Result<Replication>> + Send {
        ready(Err(sqlx::Error::RowNotFound))
    }
}
