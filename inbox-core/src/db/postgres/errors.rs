//! What PostgreSQL's error codes mean.

use sqlx::postgres::{PgDatabaseError, PgSeverity};

use crate::db::errors::{ErrorClass, classify_driver_error};

pub(super) const DIVISION_BY_ZERO: &str = "22012";
pub(super) const READ_ONLY_TRANSACTION: &str = "25006";
pub(super) const IN_FAILED_TRANSACTION: &str = "25P02";
pub(super) const UNKNOWN_STATEMENT: &str = "26000";
pub(super) const SERIALIZATION_FAILURE: &str = "40001";
pub(super) const QUERY_CANCELED: &str = "57014";

pub(super) fn classify(error: &sqlx::Error) -> ErrorClass {
    let Some(code) = sqlstate(error) else {
        return classify_driver_error(error);
    };
    match code {
        // Also deadlock_detected, lock_not_available.
        SERIALIZATION_FAILURE | "40P01" | "55P03" => ErrorClass::Transient,
        // The time limits of transactions and idle sessions: a slow handler loses its connection.
        "25P03" | "25P04" | "57P05" => ErrorClass::Lost,
        // configuration_limit_exceeded (temp_file_limit): this message asks for too much.
        "53400" => ErrorClass::Statement,
        // Shutdown and start-up, insufficient resources, connection exceptions.
        _ if code.starts_with("57P0") || code.starts_with("53") || code.starts_with("08") => {
            ErrorClass::Outage
        }
        _ => ErrorClass::Statement,
    }
}

/// FATAL and PANIC can come after the commit was written.
pub(super) fn is_known_rollback(error: &sqlx::Error) -> bool {
    from_server(error).is_some_and(|error| error.severity() == PgSeverity::Error)
}

pub(super) fn sqlstate(error: &sqlx::Error) -> Option<&str> {
    from_server(error).map(PgDatabaseError::code)
}

fn from_server(error: &sqlx::Error) -> Option<&PgDatabaseError> {
    error.as_database_error()?.try_downcast_ref()
}
