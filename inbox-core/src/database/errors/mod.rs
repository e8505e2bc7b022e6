//! Classifies database errors. Each submodule has the error codes of one database.

#![allow(
    missing_docs,
    reason = "the constants have the names that the databases give them"
)]

#[cfg(feature = "mysql")]
pub mod mysql;
#[cfg(feature = "postgres")]
pub mod postgres;
#[cfg(feature = "sqlite")]
pub mod sqlite;

/// Whose fault an error of a database or its driver is.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum ErrorClass {
    /// Nobody's: a conflict with another transaction. The same work can succeed in a new one.
    Transient,
    /// The server's: it is not available, or has run out of something.
    Outage,
    /// The connection's: it broke, or may remember what is no longer true. Rarely, the message causes that.
    Connection,
    /// The schema's: tables, types or privileges are not what the statement expects.
    Schema,
    /// The message's, and a repeat cannot mend it: a violated constraint, a value that does not fit.
    Statement,
    /// The message's or its handler's, and it may pass: a row that is not there yet, an error that a trigger raises.
    Other,
}

impl ErrorClass {
    /// Whether the connection must be closed. It may remember an old schema, or lead to a server that was replaced.
    #[must_use]
    pub const fn spoils_connection(self) -> bool {
        matches!(self, Self::Outage | Self::Connection | Self::Schema)
    }
}

/// The class of an error that has no code from the database.
#[cfg(any(feature = "postgres", feature = "sqlite", feature = "mysql"))]
fn classify_driver_error(error: &sqlx::Error) -> ErrorClass {
    use sqlx::Error as E;
    match error {
        E::PoolTimedOut | E::PoolClosed | E::Tls(_) => ErrorClass::Outage,
        E::Io(_) | E::Protocol(_) | E::WorkerCrashed => ErrorClass::Connection,
        E::ColumnNotFound(_) | E::ColumnIndexOutOfBounds { .. } | E::TypeNotFound { .. } => {
            ErrorClass::Schema
        }
        // The driver has no type for this error, only its text.
        E::ColumnDecode { source, .. } if source.to_string().starts_with("mismatched types") => {
            ErrorClass::Schema
        }
        // A bad value, or a good one of another column: the driver remembers their positions.
        E::ColumnDecode { .. } => ErrorClass::Connection,
        E::Encode(_) => ErrorClass::Statement,
        _ => ErrorClass::Other,
    }
}
