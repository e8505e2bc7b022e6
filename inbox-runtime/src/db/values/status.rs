//! The values of the `status` column, for messages and for the outbox. `ARCHITECTURE.md` has their diagram.
//!
//! A status displays as an SQL literal. The files in `sql` and `migrations` repeat those literals, and so does the
//! core's insert into the outbox.

use std::fmt;

use crate::db::driver::dialect::Dialect;
use crate::db::driver::query::Row;

/// The status of a row in the messages table.
///
/// The order of the variants is that of their names, and the index of ordering keys depends on it: finished rows come
/// first, then a key's head, and then the rows behind it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum MessageStatus {
    /// It is a dead letter.
    Dead,
    /// It was processed.
    Done,
    /// It can be leased from `next_attempt_at` on.
    Pending,
    /// It is leased until `next_attempt_at`.
    Processing,
    /// It is a dead letter, and blocks its ordering key.
    Stopped,
    /// Another row is the head of its ordering key. Operators see it as queued or blocked.
    Waiting,
}

/// The condition that a message no longer blocks its ordering key.
pub(in crate::db) const IS_OVER: &str = "status IN ('done', 'dead')";

/// The opposite of [`IS_OVER`], as the index of ordering keys states it. A query must repeat it to use that index.
pub(in crate::db) const IS_NOT_OVER: &str = "status >= 'pending'";

/// The condition that a message will run without an operator's help.
pub(in crate::db) const IS_OPEN: &str = "status IN ('waiting', 'pending', 'processing')";

/// The condition that a message is open, but not leased.
pub(in crate::db) const IS_WAITING: &str = "status IN ('pending', 'waiting')";

/// The condition for leases, and for heads whose keys have yet to advance. MySQL's index begins with the status.
pub(in crate::db) const IS_CLAIMED: &str =
    "status IN ('processing', 'done', 'dead') AND claimed_at IS NOT NULL";

impl MessageStatus {
    const ALL: [Self; 6] = [
        Self::Dead,
        Self::Done,
        Self::Pending,
        Self::Processing,
        Self::Stopped,
        Self::Waiting,
    ];

    pub(in crate::db) const fn as_str(self) -> &'static str {
        match self {
            Self::Dead => "dead",
            Self::Done => "done",
            Self::Pending => "pending",
            Self::Processing => "processing",
            Self::Stopped => "stopped",
            Self::Waiting => "waiting",
        }
    }

    pub(in crate::db) fn parse(name: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|it| it.as_str() == name)
    }

    /// Reads the column `status`. Returns `None` for a later version's status, whose row must be left alone. An error
    /// would also fail the other messages that are stored or advanced in the same transaction.
    pub(in crate::db) fn read<Db: Dialect>(row: &Row<Db>) -> sqlx::Result<Option<Self>> {
        Ok(Self::parse(&row.text("status")?))
    }
}

impl fmt::Display for MessageStatus {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "'{}'", self.as_str())
    }
}

/// The status of a row in the outbox. Operators see all but `Sent` as an [`OutboxState`](crate::db::OutboxState).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in crate::db) enum OutboxStatus {
    Dead,
    Pending,
    Resending,
    Scheduled,
    Sent,
    /// Operators see it as deferred.
    Waiting,
}

impl OutboxStatus {
    const fn as_str(self) -> &'static str {
        match self {
            Self::Dead => "dead",
            Self::Pending => "pending",
            Self::Resending => "resending",
            Self::Scheduled => "scheduled",
            Self::Sent => "sent",
            Self::Waiting => "waiting",
        }
    }

    /// Returns the condition and the ORDER BY clause for the unsent rows with this status, oldest first.
    ///
    /// The condition is a range so that only the status index has this order. A primary key scan would read all sent
    /// rows first. `!` sorts before every character of a name, so a later `pending_review` is not in the range.
    pub(in crate::db) fn oldest_first(self, and: &str) -> String {
        let (name, sent) = (self.as_str(), Self::Sent);
        format!(
            "status BETWEEN {self} AND '{name}!' AND status <> {sent} {and} ORDER BY status, id"
        )
    }
}

impl fmt::Display for OutboxStatus {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "'{}'", self.as_str())
    }
}

#[cfg(test)]
mod tests {
    use MessageStatus::{Dead, Done, Pending, Processing, Stopped, Waiting};

    use super::*;

    #[test]
    fn the_names_sort_as_finished_rows_then_heads_then_waiting_rows() {
        let rank = |status: &MessageStatus| match status {
            Dead | Done => 0,
            Pending | Processing | Stopped => 1,
            Waiting => 2,
        };
        let mut by_name = MessageStatus::ALL;
        by_name.sort_by_key(|it| it.as_str());
        assert!(by_name.is_sorted_by_key(rank), "{by_name:?}");
        let first_head = by_name.into_iter().find(|it| rank(it) > 0).unwrap();
        assert_eq!(IS_NOT_OVER, format!("status >= {first_head}"));
    }
}
