//! Classifies the error numbers of MariaDB and MySQL.

use sqlx::error::DatabaseError;
use sqlx::mysql::MySqlDatabaseError;

use super::{ErrorClass, classify_driver_error};

pub const ER_DUP_ENTRY: u16 = 1062;
pub const ER_WARNING_NOT_COMPLETE_ROLLBACK: u16 = 1196;
const ER_LOCK_WAIT_TIMEOUT: u16 = 1205;
const ER_LOCK_DEADLOCK: u16 = 1213;
/// A subquery has returned more than one row.
pub const ER_SUBQUERY_NO_1_ROW: u16 = 1242;
/// There is no XA transaction of that name.
pub const ER_XAER_NOTA: u16 = 1397;
const ER_XAER_RMFAIL: u16 = 1399;
const ER_XA_RBROLLBACK: u16 = 1402;
const ER_XA_RBTIMEOUT: u16 = 1613;
const ER_XA_RBDEADLOCK: u16 = 1614;

/// A table, the server, the engine or a schema is read-only, as during a switchover.
const READ_ONLY: [u16; 5] = [1036, 1290, 1836, 1874, 3989];

pub(crate) fn classify(error: &sqlx::Error) -> ErrorClass {
    match error {
        sqlx::Error::Database(error) => classify_code(&**error),
        _ => classify_driver_error(error),
    }
}

/// Follows the error references of both servers. Their numbers diverge from 1900 on, but a handler's statement cannot
/// cause the ones listed here with a different meaning on the other server.
pub(crate) fn classify_code(error: &dyn DatabaseError) -> ErrorClass {
    use ErrorClass::{Connection, Other, Outage, Schema, Statement, Transient};
    let Some(error) = error.try_downcast_ref::<MySqlDatabaseError>() else {
        return Other;
    };
    match error.number() {
        ER_LOCK_DEADLOCK | ER_LOCK_WAIT_TIMEOUT => Transient,
        ER_XA_RBROLLBACK | ER_XA_RBTIMEOUT | ER_XA_RBDEADLOCK => Transient,
        // A row changed since it was read; NOWAIT; a conflict within a replication group.
        1020 | 3572 | 3101 => Transient,
        // Out of connections, account quota, memory, threads, locks, prepared statements or transactions.
        1040 | 1203 | 1226 | 5 | 1037 | 1041 | 3015 | 1135 | 1206 | 1461 | 1637 => Outage,
        // Out of disk, files or auto-increment values; a file that cannot be created, read or written.
        1021 | 1114 | 23 | 167 | 1467 | 1..=4 | 1004 | 1016 | 1024 | 1026 | 1030 | 1598 => Outage,
        // The same for temporary files, and on MySQL for a tablespace.
        1878 | 3675 | 3884 => Outage,
        // A corrupt table, index or file; a missing tablespace, engine or keyring; an engine's temporary error.
        1034 | 1194 | 1195 | 1712 | 1877 | 3000 | 1812 | 1814 | 3003 | 3185 | 1297 => Outage,
        // Shutdown, offline mode, forced recovery, a cluster that is not ready, KILL QUERY.
        1053 | 1077 | 1079 | 3032 | 1881 | 1047 | 1317 => Outage,
        // MySQL's group replication cannot commit, or is changing its primary.
        3781..=3783 | 3796..=3799 | 4094 => Outage,
        // A password that changed or expired; a host or account that is blocked.
        1045 | 1820 | 1862 | 1129 | 3118 | 4150 | 4151 => Outage,
        number if READ_ONLY.contains(&number) => Outage,
        // Killed, aborted, idle for too long; a prepared statement that the server has forgotten.
        1152 | 1154..=1161 | 1184 | 1927 | 3169 | 4031 | 1243 => Connection,
        // A table changed under the transaction or under a prepared statement.
        1412 | 1615 => Schema,
        // A savepoint that does not exist has the number of a missing routine.
        1305 if error.message().contains("SAVEPOINT") => Other,
        // A database, table, column, index, routine or definer is missing, possibly in a view.
        1049 | 1146 | 1932 | 1054 | 1176 | 1305 | 1449 | 1356 => Schema,
        // The columns or arguments do not match the statement.
        1052 | 1136 | 1222 | 1318 | 1364 => Schema,
        // A privilege is missing.
        1044 | 1142 | 1143 | 1227 | 1370 => Schema,
        // The statement will always exceed sort_buffer_size, max_allowed_packet or the row size.
        1038 | 1153 | 1301 | 1118 => Statement,
        // The transaction is too large for the binary log, or for group replication.
        1197 | 1705 | 3231 => Statement,
        // A value that does not fit or convert; a CHECK on MySQL; a statement that XA forbids, such as COMMIT.
        1265 | 1366 | 3854 | 3988 | 3819 | ER_XAER_RMFAIL => Statement,
        // Too many rows, a bad value, a constraint.
        _ if matches!(sqlstate_class(error), Some("21" | "22" | "23")) => Statement,
        // SIGNAL, a syntax error, a statement timeout, no partition for this row.
        _ => Other,
    }
}

pub(crate) fn is_read_only(error: &sqlx::Error) -> bool {
    number(error).is_some_and(|number| READ_ONLY.contains(&number))
}

/// Returns `true` for a bad value, an aborted or read-only transaction, a size limit or a statement timeout.
pub(crate) fn is_callers_fault(error: &sqlx::Error) -> bool {
    is_aborted(error)
        || matches!(
            from_server(error).and_then(sqlstate_class),
            Some("22" | "25")
        )
        || matches!(number(error), Some(1118 | 1153 | 1301 | 1969 | 3024))
}

#[must_use]
pub fn is_known_rollback(error: &sqlx::Error) -> bool {
    is_aborted(error) || matches!(number(error), Some(ER_LOCK_DEADLOCK | ER_XAER_NOTA))
}

/// Returns `true` if the XA transaction can only be rolled back.
#[must_use]
pub fn is_aborted(error: &sqlx::Error) -> bool {
    matches!(
        number(error),
        Some(ER_XAER_RMFAIL | ER_XA_RBROLLBACK | ER_XA_RBTIMEOUT | ER_XA_RBDEADLOCK)
    )
}

#[must_use]
pub fn number(error: &sqlx::Error) -> Option<u16> {
    from_server(error).map(MySqlDatabaseError::number)
}

fn sqlstate_class(error: &MySqlDatabaseError) -> Option<&str> {
    error.code()?.get(..2)
}

fn from_server(error: &sqlx::Error) -> Option<&MySqlDatabaseError> {
    error.as_database_error()?.try_downcast_ref()
}
