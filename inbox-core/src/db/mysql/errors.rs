//! What the error numbers of MariaDB and MySQL mean.

use sqlx::mysql::MySqlDatabaseError;

use crate::db::errors::{ErrorClass, classify_driver_error};

pub(super) const ER_DUP_FIELDNAME: u16 = 1060;
pub(super) const ER_DUP_ENTRY: u16 = 1062;
const ER_LOCK_WAIT_TIMEOUT: u16 = 1205;
const ER_LOCK_DEADLOCK: u16 = 1213;
/// There is no XA transaction of that name.
pub(super) const ER_XAER_NOTA: u16 = 1397;
const ER_XAER_RMFAIL: u16 = 1399;
const ER_XA_RBROLLBACK: u16 = 1402;
const ER_XA_RBTIMEOUT: u16 = 1613;
const ER_XA_RBDEADLOCK: u16 = 1614;

pub(super) fn classify(error: &sqlx::Error) -> ErrorClass {
    let Some(number) = number(error) else {
        return classify_driver_error(error);
    };
    match number {
        // Also: a row changed since it was read, not waiting for a lock was asked for (MySQL).
        ER_LOCK_DEADLOCK | ER_LOCK_WAIT_TIMEOUT | ER_XA_RBROLLBACK | ER_XA_RBTIMEOUT
        | ER_XA_RBDEADLOCK | 1020 | 3572 => ErrorClass::Transient,
        // Too many connections, of all or of a user; shutdown; out of memory, of disk, of threads, of locks; a cluster
        // that is not ready. Not 1038: a statement that exceeds sort_buffer_size does so each time.
        1040 | 1203 | 1226 | 1053 | 1077 | 1079 | 1021 | 1037 | 1041 | 1114 | 1135 | 1206
        | 1047 => ErrorClass::Outage,
        // A connection that was killed, aborted, or closed because it was idle.
        1152 | 1158..=1161 | 1184 | 1927 | 3169 | 4031 => ErrorClass::Lost,
        _ => ErrorClass::Statement,
    }
}

pub(super) fn is_known_rollback(error: &sqlx::Error) -> bool {
    is_aborted(error) || matches!(number(error), Some(ER_LOCK_DEADLOCK | ER_XAER_NOTA))
}

/// Whether the XA transaction can only be rolled back.
pub(super) fn is_aborted(error: &sqlx::Error) -> bool {
    matches!(
        number(error),
        Some(ER_XAER_RMFAIL | ER_XA_RBROLLBACK | ER_XA_RBTIMEOUT | ER_XA_RBDEADLOCK)
    )
}

pub(super) fn number(error: &sqlx::Error) -> Option<u16> {
    let error: &MySqlDatabaseError = error.as_database_error()?.try_downcast_ref()?;
    Some(error.number())
}
