//! Tells other processes that a consumer has new messages, where the database can. Polling makes up for what is missed.

use std::future::{pending, ready};

use sqlx::Pool;

use super::rows::StoredRows;
use crate::db::dialect::Dialect;

/// How a database passes notifications.
pub trait Notifying: Dialect {
    /// Whether it does. If not, the methods do nothing.
    const HAS_NOTIFY: bool = false;

    /// Sends the name of a consumer when the open transaction commits.
    fn notify(
        _rows: StoredRows<'_, Self>,
        _consumer: &str,
    ) -> impl Future<Output = sqlx::Result<()>> + Send {
        ready(Ok(()))
    }

    /// Listens on a connection beside those of `pool`, until that is lost. Calls `heard` with `None` as soon as it
    /// listens, and then with each name.
    fn listen(
        _pool: &Pool<Self>,
        _statements: &Self::Statements,
        _heard: impl FnMut(Option<&str>) + Send,
    ) -> impl Future<Output = sqlx::Result<()>> + Send {
        pending()
    }
}
