//! Queries for the outbox's status. They have no parameters, so they need no transaction, even behind a pooler.

use std::time::Duration;

use super::rows::{OutboxRows, OutboxState, is_due};
use crate::db::dialect::{Dialect, age, count_up_to, list};
use crate::db::driver::one_row;

/// Whether there is work for a relay.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct OutboxStatus {
    /// Whether there are new messages.
    pub(crate) has_pending: bool,
    /// Whether any delayed or failed message is due.
    pub(crate) has_due: bool,
}

/// The number of unsent outbox messages in each state. Each count stops at [`OutboxSize::MAX_COUNT`].
///
/// # Examples
///
/// ```
/// # async fn example(admin: inbox_runtime::Admin<sqlx::Postgres>) -> Result<(), inbox_runtime::AdminError> {
/// let size = admin.outbox().size().await?;
/// println!("{} pending, {:?} behind", size.pending, size.lag);
/// # Ok(())
/// # }
/// ```
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, serde::Serialize, serde::Deserialize)]
#[non_exhaustive]
pub struct OutboxSize {
    /// Messages that no relay has tried to send yet.
    pub pending: u64,
    /// Messages that were published with a delay.
    pub delayed: u64,
    /// Messages that are waiting for a retry, or for an earlier message with the same ordering key.
    pub waiting: u64,
    /// Messages that failed permanently.
    pub dead: u64,
    /// The age of the oldest pending or waiting message, or zero if there is none.
    pub lag: Duration,
}

impl OutboxSize {
    /// The number at which counting stops, which keeps the query cheap.
    pub const MAX_COUNT: u64 = 100_000;
}

impl<Db: Dialect> OutboxRows<'_, Db> {
    /// Checks for work without taking locks.
    pub(crate) async fn status(&mut self) -> sqlx::Result<OutboxStatus> {
        let select = format!(
            "SELECT (SELECT 1 FROM {table} WHERE {pending} LIMIT 1), \
             (SELECT 1 FROM {table} WHERE {is_due} ORDER BY next_attempt_at LIMIT 1)",
            table = self.table,
            pending = OutboxState::Pending.oldest_first(""),
            is_due = is_due::<Db>(),
        );
        let row = one_row::<Db>(self.conn, select).await?;
        Ok(OutboxStatus {
            has_pending: row.flag(0)?,
            has_due: row.flag(1)?,
        })
    }

    /// Counts the unsent messages.
    pub(crate) async fn size(&mut self) -> sqlx::Result<OutboxSize> {
        use OutboxState::{Dead, Delayed, Pending, Waiting};
        let rows = |state: OutboxState| format!("{} WHERE {}", self.table, state.oldest_first(""));
        let counts = list([Pending, Delayed, Waiting, Dead], |state| {
            count_up_to(OutboxSize::MAX_COUNT, &rows(state))
        });
        let ages = list([Pending, Waiting], |state| {
            format!(
                "(SELECT {} FROM {} LIMIT 1)",
                age::<Db>("created_at"),
                rows(state)
            )
        });
        let row = one_row::<Db>(self.conn, format!("SELECT {counts}, {ages}")).await?;
        Ok(OutboxSize {
            pending: row.integer(0)?,
            delayed: row.integer(1)?,
            waiting: row.integer(2)?,
            dead: row.integer(3)?,
            lag: Duration::from_micros(u64::max(row.integer(4)?, row.integer(5)?)),
        })
    }
}
