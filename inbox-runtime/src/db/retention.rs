//! The purge: deletes the rows that are older than their retention.

use std::time::{Duration, SystemTime};

use super::dialect::Dialect;
use super::driver::one_row;
use super::tables::TableNames;
use super::time::moment;

/// How long a batch waits for a lock: whoever holds it has more important things to do.
pub(super) const LOCK_TIMEOUT: Duration = Duration::from_secs(1);

/// How long a statement of a batch may take: it would keep its locks even after its client is gone.
pub(super) const STATEMENT_TIMEOUT: Duration = Duration::from_secs(30);

/// Removes what is older than the retention, in batches.
pub(crate) trait Purging: Dialect {
    /// Reads the database's clock.
    fn now(conn: &mut Self::Connection) -> impl Future<Output = sqlx::Result<SystemTime>> + Send {
        async move {
            let select = format!("SELECT {}", Self::epoch_microseconds(Self::CURRENT_TIME));
            one_row::<Self>(conn, select).await?.integer(0).map(moment)
        }
    }

    /// Runs one batch in one short transaction of its own, which waits for no other session for long.
    ///
    /// It examines at most so many expired rows, the oldest first, and finds them by their time in an index. It
    /// removes those that nothing open needs: no open dead letter and no message that waits in the database.
    ///
    /// Only one session at a time runs batches: who does is decided inside the transaction and ends with it.
    ///
    /// # Errors
    ///
    /// What the database answers, or that it was busy. A transaction may be open then, and settings of the session
    /// changed: the connection must be closed. The same goes for a future that was dropped.
    fn purge(
        conn: &mut Self::Connection,
        statements: &Self::Statements,
        batch: &PurgeBatch<'_>,
    ) -> impl Future<Output = sqlx::Result<Purged>> + Send;
}

/// What one batch of a purge looks at.
#[derive(Debug, Clone, Copy)]
pub(crate) struct PurgeBatch<'a> {
    /// Which rows.
    pub(crate) rows: PurgeTarget,
    /// Rows from before this time have expired. The batch itself reads no clock.
    pub(crate) cutoff: SystemTime,
    /// How many rows it examines, and so removes, at most.
    pub(crate) limit: u32,
    /// Where the batch before it came to; `None`: it begins with the oldest row.
    pub(crate) from: Option<&'a PurgePosition>,
}

/// Rows that expire.
#[derive(
    Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, serde::Serialize, serde::Deserialize,
)]
pub(crate) enum PurgeTarget {
    /// Claims, by the time at which they were made.
    Claims,
    /// Counted failures, by the time of the last one.
    Attempts,
    /// Stored messages, by the time at which they were done.
    Stored,
    /// Messages of the outbox, by the time at which they were sent.
    Sent,
    /// The answers of steps, by the time at which they were stored.
    Steps,
}

impl PurgeTarget {
    /// Their table, and the column with their time.
    pub(super) fn table_and_time(self, tables: &TableNames) -> (&str, &'static str) {
        match self {
            Self::Claims => (&tables.processed, "received_at"),
            Self::Attempts => (&tables.attempts, "last_failed_at"),
            Self::Stored => (&tables.messages, "done_at"),
            Self::Sent => (&tables.outbox, "sent_at"),
            Self::Steps => (&tables.steps, "written_at"),
        }
    }

    /// The columns that tell one of them from the others.
    pub(super) const fn key(self) -> &'static [&'static str] {
        match self {
            Self::Sent => &["id"],
            Self::Steps => &["message_id", "consumer_name", "step"],
            _ => &["message_id", "consumer_name"],
        }
    }
}

/// How far a purge has come: what lies before was examined.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct PurgePosition {
    /// The time of the last row examined, as the database writes it.
    pub(crate) at: String,
    /// How many rows of that very time were examined and kept. They come first again, however many they are.
    pub(crate) kept: i64,
}

impl PurgePosition {
    /// The position after a batch that came to `at` and kept `kept` rows of that time.
    pub(crate) fn after(from: Option<&Self>, at: String, kept: i64) -> Self {
        let before = from
            .filter(|from| from.at == at)
            .map_or(0, |from| from.kept);
        Self {
            at,
            kept: before.saturating_add(kept),
        }
    }
}

/// What a batch of a purge did.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Purged {
    /// Nothing: another session is at it.
    Elsewhere,
    /// It did its part.
    Rows {
        /// How many expired rows it looked at. Fewer than the limit: there are no more.
        examined: u64,
        /// How many of them it removed; the others are still needed.
        removed: u64,
        /// Where the next batch begins.
        next: Option<PurgePosition>,
    },
}

/// The condition that a dead letter or a waiting message still needs the row `old`. One without a consumer stands
/// for all consumers, and a stored message that is not done needs itself.
pub(super) fn is_needed(rows: PurgeTarget, tables: &TableNames) -> String {
    if rows == PurgeTarget::Sent {
        return "FALSE".to_owned();
    }
    format!(
        "(EXISTS (SELECT 1 FROM {dead_letters} AS letter \
             WHERE letter.message_id = old.message_id AND letter.replayed_at IS NULL \
             AND COALESCE(letter.consumer_name, old.consumer_name) = old.consumer_name) \
         OR EXISTS (SELECT 1 FROM {messages} AS waiting \
             WHERE waiting.message_id = old.message_id AND waiting.status <> 'done' \
             AND waiting.consumer_name IN (old.consumer_name, '')))",
        dead_letters = tables.dead_letters,
        messages = tables.messages,
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rows_of_one_time_that_are_kept_add_up() {
        let first = PurgePosition::after(None, "1".to_owned(), 3);
        let second = PurgePosition::after(Some(&first), "1".to_owned(), 2);
        assert_eq!(second.kept, 5);
        assert_eq!(
            PurgePosition::after(Some(&second), "2".to_owned(), 1).kept,
            1
        );
    }
}
