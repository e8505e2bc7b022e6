//! Classifies database errors. Each submodule has the error codes of one database.

#![allow(
    missing_docs,
    reason = "the constants have the names that the databases give them"
)]

#[cfg(feature = "mysql")]
pub mod mysql;
#[cfg(all(
    feature = "sea-orm",
    any(feature = "postgres", feature = "sqlite", feature = "mysql")
))]
mod orm;
#[cfg(feature = "postgres")]
pub mod postgres;
#[cfg(feature = "sqlite")]
pub mod sqlite;

/// The text that sqlx puts before a database's error. The log masks the values that follow it.
pub const FROM_DATABASE: &str = "error returned from database: ";

/// The cause of an error from a database or its driver.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum ErrorClass {
    /// A conflict with another transaction. The same work can succeed in a new transaction.
    Transient,
    /// The server is unavailable, or has run out of a resource.
    Outage,
    /// The connection broke, or the server has lost its prepared statements. In rare cases, the message causes this.
    Connection,
    /// The connection's cached statements or types are stale. If it has none, this is the same as `Other`.
    Stale,
    /// The tables, types or privileges do not match the statement.
    Schema,
    /// One of the inbox's own tables rejected a valid row. See [`inbox_table_error`].
    InboxTable,
    /// A permanent error caused by the message, such as a constraint violation or an out-of-range value.
    Statement,
    /// An error of the message or handler that may be temporary, such as a missing row or an error from a trigger.
    Other,
}

impl ErrorClass {
    /// Returns `true` if one of the inbox's own statements must wait for the server, or for another connection.
    #[must_use]
    pub const fn is_outage(self) -> bool {
        matches!(self, Self::Outage | Self::Connection | Self::Stale)
    }
}

/// An error that states its own class, because its source chain would suggest another or none.
#[derive(Debug, thiserror::Error)]
#[error("{text}")]
pub struct Classified {
    pub class: ErrorClass,
    pub text: String,
    pub source: Option<crate::BoxError>,
}

/// Returns an error of the class [`ErrorClass::InboxTable`]. It is not a database error, so that callers cannot mistake
/// it for a violation of their own constraints.
#[must_use]
pub fn inbox_table_error(text: String, source: Option<sqlx::Error>) -> sqlx::Error {
    sqlx::Error::Configuration(Box::new(Classified {
        class: ErrorClass::InboxTable,
        text,
        source: source.map(Into::into),
    }))
}

/// Returns the driver's error, if `error` is one or hides one from the source chain.
pub(super) fn sqlx_error<'e>(
    error: &'e (dyn std::error::Error + 'static),
) -> Option<&'e sqlx::Error> {
    #[cfg(all(
        feature = "sea-orm",
        any(feature = "postgres", feature = "sqlite", feature = "mysql")
    ))]
    if let Some(error) = orm::sqlx_error(error) {
        return Some(error);
    }
    error.downcast_ref()
}

/// Classifies an error that has no code from the database.
#[cfg(any(feature = "postgres", feature = "sqlite", feature = "mysql"))]
fn classify_driver_error(error: &sqlx::Error) -> ErrorClass {
    use sqlx::Error as E;
    match error {
        E::PoolTimedOut | E::PoolClosed | E::Tls(_) => ErrorClass::Outage,
        E::Io(_) | E::WorkerCrashed => ErrorClass::Connection,
        // Either a driver that is out of sync, or the wrong number of bound values.
        E::Protocol(_) => ErrorClass::Stale,
        E::ColumnNotFound(_) | E::ColumnIndexOutOfBounds { .. } | E::TypeNotFound { .. } => {
            ErrorClass::Schema
        }
        // The driver has no type for this error, only its text.
        E::ColumnDecode { source, .. } if source.to_string().starts_with("mismatched types") => {
            ErrorClass::Schema
        }
        // Either a bad value, or a value from the wrong column, because the driver caches column positions.
        E::ColumnDecode { .. } => ErrorClass::Stale,
        E::Configuration(cause) => cause
            .downcast_ref::<Classified>()
            .map_or(ErrorClass::Other, |cause| cause.class),
        E::Encode(_) => ErrorClass::Statement,
        _ => ErrorClass::Other,
    }
}
