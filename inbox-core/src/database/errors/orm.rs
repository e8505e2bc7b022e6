//! Finds sqlx's errors inside SeaORM's.

use std::error::Error;

use sea_orm::{ConnAcquireErr, RuntimeErr};

/// Returns the sqlx error behind the source of a `DbErr`, where SeaORM's source chain ends.
pub(super) fn sqlx_error<'e>(error: &'e (dyn Error + 'static)) -> Option<&'e sqlx::Error> {
    if let Some(RuntimeErr::SqlxError(error)) = error.downcast_ref() {
        return Some(error);
    }
    Some(match error.downcast_ref()? {
        ConnAcquireErr::Timeout => &sqlx::Error::PoolTimedOut,
        ConnAcquireErr::ConnectionClosed => &sqlx::Error::PoolClosed,
    })
}
