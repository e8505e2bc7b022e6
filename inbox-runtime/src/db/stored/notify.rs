//! Tells other processes that a consumer or the outbox has new messages, where the database can. Polling makes up for what is missed.

use std::future::{pending, ready};

use sqlx::Pool;

use super::rows::StoredRows;
use crate::db::dialect::Dialect;

/// What a listener learns.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Notification<'a> {
    /// It listens from now on.
    Listening,
    /// Messages were stored for this consumer.
    Stored(&'a str),
    /// Messages were written to the outbox.
    Published,
}

/// How a database passes notifications.
pub(crate) trait Notifying: Dialect {
    /// Whether it does. If not, the methods do nothing.
    const HAS_NOTIFY: bool = false;

    /// Sends the name of a consumer when the open transaction commits.
    fn notify(
        _rows: StoredRows<'_, Self>,
        _consumer: &str,
    ) -> impl Future<Output = sqlx::Result<()>> + Send {
        ready(Ok(()))
    }

    /// Listens on a connection beside those of `pool`, until that is lost.
    fn listen(
        _pool: &Pool<Self>,
        _statements: &Self::Statements,
        _on_notification: impl FnMut(Notification<'_>) + Send,
    ) -> impl Future<Output = sqlx::Result<()>> + Send {
        pending()
    }
}
