//! What SQLite's result codes mean.

use crate::db::errors::{ErrorClass, classify_driver_error};

pub(super) const ERROR: i32 = 1;
const BUSY: i32 = 5;
const LOCKED: i32 = 6;
const NOMEM: i32 = 7;
pub(super) const READONLY: i32 = 8;
const IOERR: i32 = 10;
const FULL: i32 = 13;
const CANTOPEN: i32 = 14;
const CONSTRAINT: i32 = 19;

pub(super) fn classify(error: &sqlx::Error) -> ErrorClass {
    match result_code(error) {
        Some(BUSY | LOCKED) => ErrorClass::Transient,
        Some(NOMEM | IOERR | FULL | CANTOPEN) => ErrorClass::Outage,
        // There is no wire that could break: the driver objects to a statement.
        _ if matches!(error, sqlx::Error::Protocol(_)) => ErrorClass::Statement,
        _ => classify_driver_error(error),
    }
}

/// These roll back, or leave the transaction open for our rollback. An I/O error proves nothing.
pub(super) fn is_known_rollback(error: &sqlx::Error) -> bool {
    matches!(result_code(error), Some(BUSY | LOCKED | FULL | CONSTRAINT))
}

/// The primary result code.
pub(super) fn result_code(error: &sqlx::Error) -> Option<i32> {
    let extended: i32 = error.as_database_error()?.code()?.parse().ok()?;
    Some(extended & 0xff)
}
