//! Classifies PostgreSQL's error codes.

use sqlx::error::DatabaseError;
use sqlx::postgres::{PgDatabaseError, PgSeverity};

use super::{ErrorClass, classify_driver_error};

pub const DIVISION_BY_ZERO: &str = "22012";
pub const UNIQUE_VIOLATION: &str = "23505";
pub const READ_ONLY_TRANSACTION: &str = "25006";
pub const IN_FAILED_TRANSACTION: &str = "25P02";
pub const SERIALIZATION_FAILURE: &str = "40001";
pub const DEADLOCK_DETECTED: &str = "40P01";
pub const INSUFFICIENT_PRIVILEGE: &str = "42501";
pub const UNDEFINED_OBJECT: &str = "42704";
pub const UNDEFINED_FUNCTION: &str = "42883";
pub const DUPLICATE_STATEMENT: &str = "42P05";
pub const LOCK_NOT_AVAILABLE: &str = "55P03";
pub const QUERY_CANCELED: &str = "57014";

pub(crate) fn classify(error: &sqlx::Error) -> ErrorClass {
    match error {
        sqlx::Error::Database(error) => classify_code(&**error),
        _ => classify_driver_error(error),
    }
}

/// Follows appendix A of PostgreSQL's manual. If a code has two meanings, the routine that raised it decides.
pub(crate) fn classify_code(error: &dyn DatabaseError) -> ErrorClass {
    use ErrorClass::{Connection, Other, Outage, Schema, Stale, Statement, Transient};
    let Some(error) = error.try_downcast_ref::<PgDatabaseError>() else {
        return Other;
    };
    let raised_in = |routine| error.routine() == Some(routine);
    match error.code() {
        // Also a deadlock, an unavailable lock, a snapshot that is too old.
        SERIALIZATION_FAILURE | DEADLOCK_DETECTED | LOCK_NOT_AVAILABLE | "72000" => Transient,
        // "cached plan must not change result type"
        "0A000" if raised_in("RevalidateCachedQuery") => Schema,
        // Citus reports that a worker node is read-only. A handler's own READ ONLY already fails on the coordinator.
        READ_ONLY_TRANSACTION if raised_in("ReportResultError") => Outage,
        // A row-level security policy rejects this row. That is a constraint, not a missing grant.
        "42501" if raised_in("ExecWithCheckOptions") => Statement,
        // No partition for this row. It may be created later.
        "23514" if raised_in("ExecFindPartition") => Other,
        // A table, column, function, type, unique index or privilege is missing.
        "42P01" | "42703" | "42883" | "42704" | "42P10" | "42501" => Schema,
        // A column has a different type or is generated; a name is ambiguous or refers to the wrong kind of object.
        "42804" | "42846" | "42P08" | "428C9" | "42702" | "42725" | "42809" => Schema,
        // The server's prepared statements are not those that the driver knows.
        "26000" | DUPLICATE_STATEMENT => Connection,
        // Stale parameter types or type OIDs, or else a bad binary value, a missing `bind`, or any error of an extension
        // such as PostGIS. Poolers use the last two codes for their own failures, but name no routine.
        "22P03" | "08P01" | "XX000"
            if error.routine().is_some() && error.severity() == PgSeverity::Error =>
        {
            Stale
        }
        "XX000" => Connection,
        // The session was idle between transactions.
        "57P05" => Connection,
        // These limits end the session, but it is the transaction that has exceeded them, as with statement_timeout.
        "25P03" | "25P04" => Other,
        // This message exceeds temp_file_limit.
        "53400" => Statement,
        // A sequence has run out of numbers.
        "2200H" => Outage,
        // Only the English text distinguishes an administrator's cancel from statement_timeout, which is treated like
        // the handler's own timeout.
        QUERY_CANCELED if error.message().ends_with("user request") => Outage,
        QUERY_CANCELED => Other,
        code => match code.get(..2).unwrap_or_default() {
            // Connections and logins (of a pooler, a foreign server); disk, memory, locks; shutdown; I/O; its
            // configuration file; a foreign data wrapper; corrupt data.
            "08" | "28" | "53" | "57" | "58" | "F0" | "HV" | "XX" => Outage,
            // No such database or schema.
            "3D" | "3F" => Schema,
            // Not supported; too many rows; a bad value; a constraint; a transaction that the handler ended or
            // aborted; a view's check option; a fixed limit.
            "0A" | "21" | "22" | "23" | "25" | "2D" | "44" | "54" => Statement,
            // RAISE and other errors in routines, syntax errors (also in values), an object that is not ready.
            _ => Other,
        },
    }
}

pub(crate) fn is_read_only(error: &sqlx::Error) -> bool {
    sqlstate(error) == Some(READ_ONLY_TRANSACTION)
}

/// Returns `true` for a bad value, an aborted or read-only transaction, a size limit or a statement timeout.
pub(crate) fn is_callers_fault(error: &sqlx::Error) -> bool {
    let class = sqlstate(error).and_then(|code| code.get(..2));
    matches!(class, Some("22" | "25" | "53" | "54" | "57"))
}

/// Describes the error of an insert into an inbox table, if it violated the key of a generated column.
pub(crate) fn describe_sequence_error(error: &sqlx::Error) -> Option<String> {
    let error = from_server(error).filter(|error| error.code() == UNIQUE_VIOLATION)?;
    // In every language, the detail has `(columns)=(values)`. A role that cannot read the table gets no detail.
    let key = error.detail().and_then(|detail| detail.split_once(")=("));
    let key = key.and_then(|(start, _)| start.split_once('('));
    let column = key.map_or("id", |(_, columns)| columns.trim_matches('"'));
    // The only other keys that an insert can violate contain the message id.
    if column.contains("message_id") || error.constraint()?.contains("message_id") {
        return None;
    }
    let (schema, table) = (error.schema()?, error.table()?);
    // The transaction is aborted, so the name cannot be looked up. The remedy also works for a renamed sequence.
    let sequence = format!("{schema}.{table}_{column}_seq");
    let table = format!("\"{schema}\".\"{table}\"");
    Some(sequence_is_behind(&sequence, &table, column))
}

/// Describes a sequence that generates values which its table already has. `table` must be quoted.
#[must_use]
pub fn sequence_is_behind(sequence: &str, table: &str, column: &str) -> String {
    format!(
        "the sequence {sequence} is behind its table, as happens after a move by logical replication; run \
         `SELECT setval(pg_get_serial_sequence('{table}', '{column}'), max(\"{column}\")) FROM {table}`"
    )
}

/// Returns `true` if the error proves a rollback. FATAL and PANIC do not, because they can follow a written commit.
#[must_use]
pub fn is_known_rollback(error: &sqlx::Error) -> bool {
    from_server(error).is_some_and(|error| error.severity() == PgSeverity::Error)
}

#[must_use]
pub fn sqlstate(error: &sqlx::Error) -> Option<&str> {
    from_server(error).map(PgDatabaseError::code)
}

#[must_use]
pub fn from_server(error: &sqlx::Error) -> Option<&PgDatabaseError> {
    error.as_database_error()?.try_downcast_ref()
}
