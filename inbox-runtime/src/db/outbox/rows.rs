//! The outbox on one connection, and what its statements share.

use std::sync::Arc;

use crate::db::dialect::{Dialect, has_id};
use crate::db::driver::{Query, Row, changed};
use crate::db::lock::{lock, locking};

/// How many lines one statement reads. SQLite joins no more than 500 SELECTs.
const KEYS_PER_QUERY: usize = 64;

/// The name of the lock that a relay holds during a round.
const LOCK: &str = "relay";

/// Why a message is still in the outbox.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum OutboxState {
    /// No relay has come to it yet.
    Pending,
    /// Its writer asked for a delay.
    Delayed,
    /// It waits for its next attempt, or behind a message of its key.
    Waiting,
    /// It was set aside, until an operator retries or discards it.
    Dead,
}

impl OutboxState {
    /// The condition for such rows, and their order, oldest first.
    ///
    /// A range, so that only the index on the status has that order: by the primary key all sent rows would come first.
    pub(super) fn oldest_first(self, and: &str) -> String {
        let status = match self {
            Self::Pending => "pending",
            Self::Delayed => "delayed",
            Self::Waiting => "waiting",
            Self::Dead => "dead",
        };
        format!(
            "status BETWEEN '{status}' AND '{status}s' AND status <> 'sent' {and} ORDER BY status, id"
        )
    }
}

/// The text that begins a relay's round. It takes the lock too where it can, because a new message waits for each round trip.
#[derive(Debug)]
pub(crate) struct RoundBegin {
    pub(crate) text: Arc<str>,
    pub(crate) locks: bool,
}

impl RoundBegin {
    /// From the text that begins any transaction.
    pub(crate) fn new<Db: Dialect>(statements: &Db::Statements, begin: &str) -> Self {
        let lock = Db::CAN_EXTEND_BEGIN.then(|| locking::<Db>(statements, &format!("'{LOCK}'")));
        // The statistics of a queue are always stale.
        let text = [&[begin], Db::BY_INDEX, lock.as_deref().as_slice()].concat();
        Self {
            text: text.join("; ").into(),
            locks: lock.is_some(),
        }
    }
}

/// The outbox. Methods run in the open transaction unless they say otherwise.
///
/// # Errors
///
/// Every method fails with what the database answers.
pub(crate) struct OutboxRows<'c, Db: Dialect> {
    pub(super) conn: &'c mut Db::Connection,
    pub(super) statements: &'c Db::Statements,
    pub(super) table: &'c str,
}

impl<'c, Db: Dialect> OutboxRows<'c, Db> {
    /// The outbox on this connection.
    pub(crate) fn new(conn: &'c mut Db::Connection, statements: &'c Db::Statements) -> Self {
        let table = &Db::table_names(statements).outbox;
        Self {
            conn,
            statements,
            table,
        }
    }

    /// Takes the lock under which lines change. A relay holds it while it sends, so that no other sends the same.
    pub(crate) async fn lock(&mut self) -> sqlx::Result<()> {
        lock::<Db>(self.conn, self.statements, LOCK).await
    }

    /// Runs a SELECT for each key, whose parameter `select` is given. Sorts the rows by their first column, the id.
    pub(super) async fn queues(
        &mut self,
        keys: &[&str],
        select: impl Fn(&str) -> String,
    ) -> sqlx::Result<Vec<Row<Db>>> {
        let mut rows = Vec::new();
        for keys in keys.chunks(KEYS_PER_QUERY) {
            let queue = |n| select(&format!("${n}"));
            let all = Vec::from_iter((1..=keys.len()).map(queue)).join(" UNION ALL ");
            let select = Query::<Db>::new(format!("{all} ORDER BY 1")).uncached();
            let select = keys.iter().copied().fold(select, Query::id);
            rows.extend(select.all(self.conn).await?);
        }
        Ok(rows)
    }

    /// Makes the first row of each of these lines due if nothing says when it is. Returns whether there was one.
    pub(super) async fn advance(&mut self, keys: &[&str]) -> sqlx::Result<bool> {
        let table = self.table;
        let first = |key: &str| {
            format!(
                "SELECT * FROM (SELECT id, CASE WHEN status = 'waiting' AND next_attempt_at IS NULL THEN 1 ELSE 0 END \
                 AS is_next FROM {table} WHERE held_key = {key} ORDER BY id LIMIT 1) AS line"
            )
        };
        let mut next = Vec::new();
        for first in self.queues(keys, first).await? {
            if first.flag(1)? {
                next.push(first.integer(0)?);
            }
        }
        let due = format!("next_attempt_at = {}", Db::CURRENT_TIME);
        Ok(!next.is_empty() && self.update(&due, &has_id(next)).await? > 0)
    }

    /// Makes `changes` to the rows that meet `condition`, and returns how many they are.
    pub(super) async fn update(&mut self, changes: &str, condition: &str) -> sqlx::Result<usize> {
        let update = format!("UPDATE {} SET {changes} WHERE {condition}", self.table);
        changed::<Db>(self.conn, update).await
    }
}

/// The condition for a row that is delayed or has failed, and whose time has come.
pub(super) fn is_due<Db: Dialect>() -> String {
    Db::is_reached("next_attempt_at", Db::CURRENT_TIME)
}
