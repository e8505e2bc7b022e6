//! The kinds of errors that the runtime tells apart.

/// What kind of error a database reported.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum ErrorClass {
    /// A conflict with another transaction: the same work can succeed in a new transaction.
    Transient,
    /// The server says that it is not available, or no connection could be had.
    Outage,
    /// The connection broke: an outage, or what this message did to it.
    Lost,
    /// The statement itself is at fault.
    Statement,
}

/// The class of an error that has no code from the database.
pub(super) const fn classify_driver_error(error: &sqlx::Error) -> ErrorClass {
    use sqlx::Error::{Io, PoolClosed, PoolTimedOut, Protocol, Tls, WorkerCrashed};
    match error {
        PoolTimedOut | PoolClosed | Tls(_) => ErrorClass::Outage,
        Io(_) | Protocol(_) | WorkerCrashed => ErrorClass::Lost,
        _ => ErrorClass::Statement,
    }
}

/// The driver is out of step with the server. The session must be closed.
pub(super) fn garbled() -> sqlx::Error {
    sqlx::Error::Protocol(
        "an answer belongs to another statement: a handler left one half-read".to_owned(),
    )
}
