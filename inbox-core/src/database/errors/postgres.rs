//! What PostgreSQL's error codes mean.

use sqlx::postgres::{PgDatabaseError, PgSeverity};

use super::{ErrorClass, classify_driver_error};

pub const DIVISION_BY_ZERO: &str = "22012";
pub const READ_ONLY_TRANSACTION: &str = "25006";
pub const IN_FAILED_TRANSACTION: &str = "25P02";
pub const UNKNOWN_STATEMENT: &str = "26000";
pub const SERIALIZATION_FAILURE: &str = "40001";
pub const QUERY_CANCELED: &str = "57014";

/// By appendix A of PostgreSQL's manual. Where one code has two meanings, the server's routine tells them apart.
pub(crate) fn classify(error: &sqlx::Error) -> ErrorClass {
    use ErrorClass::{Connection, Other, Outage, Schema, Statement, Transient};
    let Some(error) = from_server(error) else {
        return classify_driver_error(error);
    };
    let raised_in = |routine| error.routine() == Some(routine);
    match error.code() {
        // Also a deadlock, a lock that was not to be had, a snapshot that is too old.
        SERIALIZATION_FAILURE | "40P01" | "55P03" | "72000" => Transient,
        // "cached plan must not change result type"
        "0A000" if raised_in("RevalidateCachedQuery") => Schema,
        // A policy refuses this row. That is a constraint, not a missing grant.
        "42501" if raised_in("ExecWithCheckOptions") => Statement,
        // No partition for this row: it may be made tomorrow.
        "23514" if raised_in("ExecFindPartition") => Other,
        // A table, column, function, type, unique index or privilege is missing.
        "42P01" | "42703" | "42883" | "42704" | "42P10" | "42501" => Schema,
        // A column has another type or is generated, a name is ambiguous or of another kind of thing.
        "42804" | "42846" | "42P08" | "428C9" | "42702" | "42725" | "42809" => Schema,
        // What the connection remembers: prepared statements, the types of their parameters, the numbers of types.
        UNKNOWN_STATEMENT | "42P05" | "22P03" | "XX000" => Connection,
        // The time limits of transactions and idle sessions, which a slow handler can reach.
        "25P03" | "25P04" | "57P05" => Connection,
        // temp_file_limit: this message asks for too much.
        "53400" => Statement,
        // A sequence has run out of numbers.
        "2200H" => Outage,
        // An administrator's cancel, known by its English text alone. Else statement_timeout, like the handler's own.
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
            // RAISE and other errors of routines, syntax (of a value too), an object that is not ready.
            _ => Other,
        },
    }
}

/// FATAL and PANIC can come after the commit was written.
#[must_use]
pub fn is_known_rollback(error: &sqlx::Error) -> bool {
    from_server(error).is_some_and(|error| error.severity() == PgSeverity::Error)
}

#[must_use]
pub fn sqlstate(error: &sqlx::Error) -> Option<&str> {
    from_server(error).map(PgDatabaseError::code)
}

fn from_server(error: &sqlx::Error) -> Option<&PgDatabaseError> {
    error.as_database_error()?.try_downcast_ref()
}
