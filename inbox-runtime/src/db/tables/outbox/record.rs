//! Records the outcomes of a relay round.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use super::rows::OutboxRows;
use super::take::{Marked, OutboxMessage, Round};
use crate::db::driver::dialect::{Dialect, has_id, id_list};
use crate::db::driver::query::{Query, changed, run};
use crate::db::driver::templates::SharedSql;
use crate::db::values::failure_text::FailureText;
use crate::db::values::status::OutboxStatus::{Dead, Pending, Resending, Scheduled, Waiting};

/// The result of one attempt to send a message.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum PublishOutcome {
    /// The broker confirmed the message.
    Sent,
    /// The destination has not responded yet. This is not a failure, but it blocks the ordering key.
    Postponed { after: Duration },
    /// The message will be retried, and blocks its ordering key until then.
    Retry {
        failure: FailureText,
        after: Duration,
        /// Whether the broker could not route the message.
        is_unroutable: bool,
    },
    /// The message failed permanently.
    Dead {
        failure: FailureText,
        /// Whether it blocks its ordering key.
        blocks_key: bool,
    },
}

impl PublishOutcome {
    /// Returns the UPDATE that records this outcome for the rows `ids`, and the value of its `$1`.
    fn update(&self, sql: &SharedSql, ids: &str) -> (String, Option<&FailureText>) {
        let ids = ("ids", ids);
        match self {
            Self::Sent => (sql.record_sent.fill(&[ids]), None),
            Self::Postponed { after } => {
                let delay = after.as_micros().to_string();
                (sql.record_postponed.fill(&[ids, ("delay", &delay)]), None)
            }
            Self::Retry {
                failure,
                after,
                is_unroutable,
            } => {
                let (delay, is_unroutable) =
                    (after.as_micros().to_string(), is_unroutable.to_string());
                let values = [ids, ("delay", &delay), ("is_unroutable", &is_unroutable)];
                (sql.record_retry.fill(&values), Some(failure))
            }
            Self::Dead {
                failure,
                blocks_key,
            } => {
                let update = sql
                    .record_dead
                    .fill(&[ids, ("blocks_key", &blocks_key.to_string())]);
                (update, Some(failure))
            }
        }
    }
}

impl<Db: Dialect> OutboxRows<'_, Db> {
    /// Marks a point in the round's transaction that it can return to without losing its lock.
    pub(crate) async fn set_savepoint(&mut self) -> sqlx::Result<()> {
        run::<Db>(self.conn, "SAVEPOINT unsent").await
    }

    /// Undoes the changes since the latest [`set_savepoint`](Self::set_savepoint).
    pub(crate) async fn roll_back_to_savepoint(&mut self) -> sqlx::Result<()> {
        run::<Db>(self.conn, "ROLLBACK TO SAVEPOINT unsent").await
    }

    /// Marks a round's rows as sent while they are in flight, so that the database and the broker work in parallel.
    ///
    /// The marks are invisible until the commit, and [`record`](Self::record) undoes them unless all were confirmed.
    pub(crate) async fn mark_ahead(
        &mut self,
        round: &mut Round,
        rows: Vec<i64>,
    ) -> sqlx::Result<()> {
        self.set_savepoint().await?;
        round.marked_ahead = Some(self.mark_unblocked_sent(rows).await?);
        Ok(())
    }

    /// Writes the outcomes of the rows that were tried. Returns `true` if that made other rows due.
    pub(crate) async fn record(
        &mut self,
        round: &Round,
        outcomes: &[(i64, PublishOutcome)],
    ) -> sqlx::Result<bool> {
        let is_all = self.mark_sent(round, outcomes).await?.done == outcomes.len();
        let outcomes = if is_all { &[] } else { outcomes };
        let mut keys = self.blocked_keys(outcomes).await?;
        keys.extend(round.queues.iter().cloned());
        let mut alike = BTreeMap::<_, Vec<_>>::new();
        for (row, outcome) in outcomes {
            alike.entry(outcome).or_default().push(*row);
        }
        let sql = Db::sql(self.statements);
        for (outcome, rows) in alike {
            let (update, failure) = outcome.update(sql, &id_list(rows));
            let Some(failure) = failure else {
                changed::<Db>(self.conn, update).await?;
                continue;
            };
            let update = Query::<Db>::new(update).failure(failure).uncached();
            update.execute(self.conn).await?;
        }
        if !round.blocked.is_empty() {
            let ids = id_list(round.blocked.iter().copied());
            changed::<Db>(self.conn, sql.record_blocked.fill(&[("ids", &ids)])).await?;
        }
        self.advance(&Vec::from_iter(keys.iter().map(String::as_str)))
            .await
    }

    /// Returns `true` if each of these messages still has its row.
    pub(crate) async fn has_all(&mut self, messages: &[OutboxMessage]) -> sqlx::Result<bool> {
        if messages.is_empty() {
            return Ok(true);
        }
        let rows = has_id(messages.iter().map(|it| it.row));
        let select = Query::<Db>::new(format!("SELECT count(*) FROM {} WHERE {rows}", self.table));
        let count: u64 = select.uncached().one(self.conn).await?.integer(0)?;
        Ok(count == messages.len() as u64)
    }

    /// Deletes local messages that were [recorded](Self::record) as sent. The messages table now has the only copies,
    /// so no resend, erasure or purge has to consider these.
    pub(crate) async fn remove_delivered(&mut self, rows: &[i64]) -> sqlx::Result<()> {
        if rows.is_empty() {
            return Ok(());
        }
        let delete = Db::delete_by_id(self.table, rows);
        changed::<Db>(self.conn, delete).await.map(drop)
    }

    /// Marks confirmed rows as sent, except those of blocked keys. Most rounds have none, and need no other statement.
    async fn mark_sent(
        &mut self,
        round: &Round,
        outcomes: &[(i64, PublishOutcome)],
    ) -> sqlx::Result<Marked> {
        let sent = outcomes
            .iter()
            .filter(|(_, outcome)| *outcome == PublishOutcome::Sent);
        let sent = Vec::from_iter(sent.map(|(row, _)| *row));
        if let Some(marked) = round.marked_ahead {
            if marked.wanted == sent.len() {
                return Ok(marked);
            }
            self.roll_back_to_savepoint().await?;
        }
        self.mark_unblocked_sent(sent).await
    }

    async fn mark_unblocked_sent(&mut self, rows: Vec<i64>) -> sqlx::Result<Marked> {
        let wanted = rows.len();
        let update = Db::sql(self.statements)
            .record_sent_unblocked
            .fill(&[("ids", &id_list(rows))]);
        let done = changed::<Db>(self.conn, update).await?;
        Ok(Marked { wanted, done })
    }

    /// Reads the current `blocked_key` of these rows. Another relay may have changed it before a late confirmation
    /// arrived.
    async fn blocked_keys(
        &mut self,
        outcomes: &[(i64, PublishOutcome)],
    ) -> sqlx::Result<BTreeSet<String>> {
        if outcomes.is_empty() {
            return Ok(BTreeSet::new());
        }
        let rows = has_id(outcomes.iter().map(|(row, _)| *row));
        let select = format!("SELECT blocked_key FROM {} WHERE {rows}", self.table);
        let rows = Query::<Db>::new(select).uncached().all(self.conn).await?;
        rows.iter()
            .filter_map(|row| row.optional_text(0).transpose())
            .collect()
    }
}

/// Returns the condition for these rows, unless another relay has already sent them, or their status is unknown.
/// `unsent_rows` in the SQL files explains the COALESCE.
pub(in crate::db) fn unsent(rows: Vec<i64>) -> String {
    format!(
        "{} AND COALESCE(status, '') IN ({Pending}, {Scheduled}, {Waiting}, {Dead}, {Resending})",
        has_id(rows)
    )
}
