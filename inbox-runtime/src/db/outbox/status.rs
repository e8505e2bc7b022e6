//! What the outbox holds. These are texts without parameters: each runs by itself, also behind a pooler.

use std::time::{Duration, SystemTime};

use super::rows::{OutboxRows, OutboxState, is_due};
use crate::db::dialect::{Dialect, age, count_up_to, has_id, list};
use crate::db::driver::{QueryResults, one_row};
use crate::db::time::moment;

/// Whether there is work for a relay.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct OutboxStatus {
    /// The database's time.
    pub(crate) now: SystemTime,
    /// Whether there are new messages.
    pub(crate) has_pending: bool,
    /// Whether some have waited long enough.
    pub(crate) has_due: bool,
}

/// How many messages the outbox has not sent. Each count stops at [`OutboxSize::MAX_COUNT`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, serde::Serialize, serde::Deserialize)]
#[non_exhaustive]
pub struct OutboxSize {
    /// No relay has come to them yet.
    pub pending: u64,
    /// Their writers asked for a delay.
    pub delayed: u64,
    /// They wait for their next attempt, or behind a message of their key.
    pub waiting: u64,
    /// They were set aside.
    pub dead: u64,
    /// The age of the oldest one that is pending or waiting; zero without any.
    pub lag: Duration,
}

impl OutboxSize {
    /// Where counting stops, so that it stays cheap.
    pub const MAX_COUNT: u64 = 100_000;
}

impl<Db: Dialect> OutboxRows<'_, Db> {
    /// Looks for work, and locks nothing.
    pub(crate) async fn status(&mut self) -> sqlx::Result<OutboxStatus> {
        let select = format!(
            "SELECT {now}, (SELECT 1 FROM {table} WHERE {pending} LIMIT 1), \
             (SELECT 1 FROM {table} WHERE {is_due} ORDER BY next_attempt_at LIMIT 1)",
            now = Db::epoch_microseconds(Db::CURRENT_TIME),
            table = self.table,
            pending = OutboxState::Pending.oldest_first(""),
            is_due = is_due::<Db>(),
        );
        let row = one_row::<Db>(self.conn, select).await?;
        Ok(OutboxStatus {
            now: moment(row.integer(0)?),
            has_pending: row.flag(1)?,
            has_due: row.flag(2)?,
        })
    }

    /// Counts what is not sent.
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

    /// Makes due what waits for a time more than `tolerance` ahead, by a clock that has been set back since. Takes a
    /// thousand at most, and returns whether there were any.
    pub(crate) async fn redate(&mut self, tolerance: Duration) -> sqlx::Result<bool> {
        let (now, future) = (
            Db::CURRENT_TIME,
            Db::now_plus(&tolerance.as_micros().to_string()),
        );
        let is_misdated = format!(
            "next_attempt_at > {future} AND (status <> 'delayed' OR created_at > {future})"
        );
        let select = format!(
            "SELECT id FROM {} WHERE {is_misdated} LIMIT 1000",
            self.table
        );
        let rows = QueryResults::<Db>::to(self.conn, select)
            .await
            .into_rows()?;
        if rows.is_empty() {
            return Ok(false);
        }
        let ids: sqlx::Result<Vec<i64>> = rows.iter().map(|row| row.integer(0)).collect();
        // A delay is what its writer asked for, so it begins anew.
        let delay = format!(
            "({}) - ({})",
            Db::epoch_microseconds("next_attempt_at"),
            Db::epoch_microseconds("created_at")
        );
        let changes = format!(
            "next_attempt_at = CASE WHEN status = 'delayed' THEN {} ELSE {now} END, \
             created_at = CASE WHEN created_at > {now} THEN {now} ELSE created_at END",
            Db::now_plus(&format!("({delay})")),
        );
        self.update(&changes, &format!("{} AND {is_misdated}", has_id(ids?)))
            .await?;
        Ok(true)
    }
}
