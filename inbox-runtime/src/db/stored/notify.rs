//! Notifies other processes of new stored or outbox messages, if the database can. Polling covers missed notifications.

use std::future::{pending, ready};

use sqlx::Pool;

use super::rows::StoredRows;
use crate::db::dialect::Dialect;

/// An event that a listener receives.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Notification<'a> {
    /// The listener is connected.
    Listening,
    /// Messages were stored for this consumer.
    Stored(&'a str),
    /// Messages were written to the outbox.
    Published,
}

/// The database-specific part of notifications.
pub(crate) trait Notifying: Dialect {
    /// Whether the database supports notifications. If not, the methods do nothing.
    const HAS_NOTIFY: bool = false;

    /// Sends the name of a consumer when the open transaction commits.
    fn notify(
        _rows: StoredRows<'_, Self>,
        _consumer: &str,
    ) -> impl Future<Output = sqlx::Result<()>> + Send {
        ready(Ok(()))
    }

    /// Listens on a dedicated connection outside `pool`, until that connection is lost.
    fn listen(
        _pool: &Pool<Self>,
        _statements: &Self::Statements,
        _on_notification: impl FnMut(Notification<'_>) + Send,
    ) -> impl Future<Output = sqlx::Result<()>> + Send {
        pending()
    }
}
