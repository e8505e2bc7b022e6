//! The outbox table on one connection, and helpers for its statements.

use crate::db::driver::dialect::{Dialect, has_id};
use crate::db::driver::lock::lock;
use crate::db::driver::query::{Query, Row, changed};
use crate::db::values::status::OutboxStatus::{self, Scheduled, Waiting};

/// The number of ordering keys that one statement reads. SQLite allows at most 500 SELECTs in a UNION.
const KEYS_PER_QUERY: usize = 64;

/// The name of the lock that a relay holds during a round.
pub(in crate::db) const RELAY_LOCK: &str = "relay";

/// The state of an unsent outbox message.
///
/// # Examples
///
/// ```
/// # use inbox_runtime::admin::{Filter, OutboxState};
/// # use inbox_runtime::admin::{Admin, AdminError};
/// # async fn example(admin: Admin<sqlx::Postgres>) -> Result<(), AdminError> {
/// let deferred = admin.outbox().list(OutboxState::Deferred, &Filter::new()).await?;
/// # Ok(())
/// # }
/// ```
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum OutboxState {
    /// No relay has tried to send the message yet.
    Pending,
    /// The message was published with a delay.
    Scheduled,
    /// The message is held back until a retry, or behind an earlier message with the same ordering key.
    Deferred,
    /// The message failed permanently, and stays until an operator retries or discards it.
    Dead,
    /// The message was sent before, and an operator has asked to [resend](crate::admin::Outbox::resend) it.
    Resending,
}

impl OutboxState {
    pub(in crate::db) const fn status(self) -> OutboxStatus {
        match self {
            Self::Pending => OutboxStatus::Pending,
            Self::Scheduled => OutboxStatus::Scheduled,
            Self::Deferred => OutboxStatus::Waiting,
            Self::Dead => OutboxStatus::Dead,
            Self::Resending => OutboxStatus::Resending,
        }
    }
}

/// The outbox table. Methods run in the open transaction unless they say otherwise.
pub(crate) struct OutboxRows<'c, Db: Dialect> {
    pub(in crate::db) conn: &'c mut Db::Connection,
    pub(super) statements: &'c Db::Statements,
    pub(in crate::db) table: &'c str,
    /// Empty, or the condition for the rows that a relay takes.
    pub(super) scope: &'static str,
}

impl<'c, Db: Dialect> OutboxRows<'c, Db> {
    pub(crate) fn new(conn: &'c mut Db::Connection, statements: &'c Db::Statements) -> Self {
        let table = &Db::table_names(statements).outbox;
        Self {
            conn,
            statements,
            table,
            scope: "",
        }
    }

    /// Limits [`poll`](Self::poll) and [`take`](Self::take) to local messages, unless the relay has a publisher.
    pub(crate) const fn for_relay(mut self, has_publisher: bool) -> Self {
        if !has_publisher {
            self.scope = "AND is_local = 1";
        }
        self
    }

    /// Takes the lock that guards the keys' queues. A relay holds it while sending, so that others send no duplicates.
    pub(crate) async fn lock(&mut self) -> sqlx::Result<()> {
        lock::<Db>(self.conn, self.statements, RELAY_LOCK).await
    }

    /// Runs a SELECT for each key, and sorts the rows by their first column, the id. `select` gets the key's parameter.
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

    /// Makes the first row of each key's queue due if it has no due time. Returns `true` if any row changed.
    pub(in crate::db) async fn advance(&mut self, keys: &[&str]) -> sqlx::Result<bool> {
        let table = self.table;
        let first = |key: &str| {
            format!(
                "SELECT * FROM (SELECT id, CASE WHEN status = {Waiting} AND next_attempt_at IS NULL THEN 1 ELSE 0 END \
                 AS is_next FROM {table} WHERE blocked_key = {key} ORDER BY id LIMIT 1) AS line"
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

    /// Applies `changes` to the rows that meet `condition`, and returns their number.
    pub(in crate::db) async fn update(
        &mut self,
        changes: &str,
        condition: &str,
    ) -> sqlx::Result<usize> {
        let update = format!("UPDATE {} SET {changes} WHERE {condition}", self.table);
        changed::<Db>(self.conn, update).await
    }
}

/// Returns the condition that a scheduled or failed row is due. It must agree with `take_due`, or the relay would
/// start round after round for a row that it never takes.
pub(super) fn is_due<Db: Dialect>() -> String {
    let is_reached = Db::is_reached("next_attempt_at", Db::CURRENT_TIME);
    format!("{is_reached} AND COALESCE(status, '') IN ({Scheduled}, {Waiting})")
}
