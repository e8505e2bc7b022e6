//! The tables of the rate limits on one connection.

use crate::db::driver::dialect::Dialect;
use crate::db::driver::query::{Row, one_row};
use crate::db::driver::rows::rows;
use crate::db::values::permits::Permits;
use crate::db::values::status::MessageStatus::Pending;

/// How long it may take to park a message after it has joined a queue, in microseconds.
pub(super) const PARKING_TIME: i64 = 10_000_000;

rows! {
    /// The rate limits, in the open transaction.
    LimitRows, limits
}

impl<Db: Dialect> LimitRows<'_, Db> {
    /// Returns the database's time, in microseconds since 1970.
    pub(super) async fn now(&mut self) -> sqlx::Result<i64> {
        one_row::<Db>(self.conn, format!("SELECT {}", now::<Db>()))
            .await?
            .integer(0)
    }

    /// Returns a subquery for a `column` of the message that the row `wait` stands for.
    ///
    /// It is NULL unless the message still has the delay with which it was queued. A turn must not end any other.
    pub(super) fn of_queued_message(&self, column: &str) -> String {
        format!(
            "(SELECT {column} FROM {} AS message WHERE message.message_id = wait.message_id \
             AND message.consumer_name = wait.consumer_name AND CASE WHEN message.status = {Pending} \
             AND message.next_attempt_at BETWEEN {} AND {} THEN 1 ELSE 0 END = 1)",
            self.tables.messages,
            Db::from_epoch("(wait.due_at - 1000000)"),
            Db::from_epoch(&format!("(wait.due_at + {PARKING_TIME})")),
        )
    }
}

/// Returns an expression for the database's time, in microseconds since 1970.
pub(super) fn now<Db: Dialect>() -> String {
    format!("({})", Db::epoch_microseconds(Db::CURRENT_TIME))
}

/// Reads the columns `state` and `written_at`, as of `now`.
pub(super) fn read_permits<Db: Dialect>(row: &Row<Db>, now: i64) -> sqlx::Result<Permits> {
    // A damaged row starts over, because it would otherwise stop the limit's messages for good.
    let mut permits: Permits = serde_json::from_slice(&row.bytes("state")?).unwrap_or_default();
    // If the clock was set back, no time has passed.
    permits.advance(now.saturating_sub(row.integer("written_at")?).max(0));
    Ok(permits)
}
