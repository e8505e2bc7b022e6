//! Queues done messages again, and keeps the record of each replay, which is also its bookmark.

use std::collections::BTreeMap;
use std::time::SystemTime;

use super::order::Advancing;
use super::rows::StoredRows;
use super::scan::{RowKey, Scan};
use crate::db::dead_letter::FailureText;
use crate::db::dialect::has_id;
use crate::db::driver::Query;
use crate::db::filter::Filter;
use crate::db::time::moment;

/// The id, the operator and the reason of a replay of stored messages. None of them may be blank.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ReplayRequest<'a> {
    /// A name of your choice, such as a ticket's, of at most 255 bytes. Under one id nothing is replayed twice.
    pub id: &'a str,
    /// Who does it; at most 255 bytes.
    pub by: &'a str,
    /// Why; at most 4,000 bytes.
    pub reason: &'a str,
}

/// The progress of a replay of stored messages, from its row in `inbox_audit`.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct ReplayRecord {
    /// The replay's id.
    pub id: String,
    /// Who began it.
    pub by: String,
    /// Why.
    pub reason: String,
    /// The conditions of its filter as JSON. Times are microseconds since 1970.
    pub filter: String,
    /// How many messages it has queued.
    pub messages: u64,
    /// When it began.
    pub started_at: SystemTime,
    /// When all were queued; `None` while it runs, and after an interruption.
    pub finished_at: Option<SystemTime>,
    last_row: i64,
}

impl Scan<'_> {
    /// Leaves out what a replay has queued, and what was not done when it began.
    pub(crate) fn continue_replay(&mut self, record: &ReplayRecord) {
        self.after = record.last_row;
        self.end_by(record.started_at);
        if record.finished_at.is_some() {
            self.through = record.last_row;
        }
    }
}

impl<Db: Advancing> StoredRows<'_, Db> {
    /// The record of a replay.
    pub(crate) async fn replay_record(&mut self, id: &str) -> sqlx::Result<Option<ReplayRecord>> {
        let select = format!(
            "SELECT actor, replay_reason, replay_filter, replay_messages, replay_position, {}, {} FROM {} WHERE audit_id = $1",
            Db::epoch_microseconds("started_at"),
            Db::epoch_microseconds("finished_at"),
            Db::table_names(self.statements).audit,
        );
        let Some(row) = Query::<Db>::new(select).id(id).optional(self.conn).await? else {
            return Ok(None);
        };
        Ok(Some(ReplayRecord {
            id: id.to_owned(),
            by: row.text(0)?,
            reason: row.text(1)?,
            filter: row.text(2)?,
            messages: row.integer(3)?,
            last_row: row.integer(4)?,
            started_at: moment(row.integer(5)?),
            finished_at: row.optional_integer(6)?.map(moment),
        }))
    }

    /// Locks the record under the request's id, after making it if there is none.
    pub(crate) async fn lock_replay(
        &mut self,
        request: ReplayRequest<'_>,
        filter: &Filter,
    ) -> sqlx::Result<ReplayRecord> {
        let (audit, now) = (&Db::table_names(self.statements).audit, Db::CURRENT_TIME);
        let or_lock = Db::on_conflict(
            audit,
            "audit_id",
            &[("replay_messages", "excluded.replay_messages")],
            "FALSE",
        );
        let upsert = format!(
            "INSERT INTO {audit} (audit_id, actor, action, replay_reason, replay_filter, replay_messages, replay_position, started_at) \
             VALUES ($1, $2, $3, $4, $5, 0, 0, {now}) {or_lock}"
        );
        let ReplayRequest { id, by, reason } = request;
        let action = FailureText::new(format!(
            "replay {id:?} of processed messages, because {reason} ({filter})"
        ));
        Query::<Db>::new(upsert)
            .id(id)
            .text(by)
            .text(action.as_str())
            .text(reason)
            .text(filter.replay_key().as_str())
            .execute(self.conn)
            .await?;
        self.replay_record(request.id)
            .await?
            .ok_or(sqlx::Error::RowNotFound)
    }

    /// Adds a batch to a record that is locked; an empty batch finishes it.
    pub(crate) async fn advance_replay(
        &mut self,
        record: &ReplayRecord,
        batch: &[RowKey],
    ) -> sqlx::Result<ReplayRecord> {
        let (id, messages) = (&*record.id, record.messages + batch.len() as u64);
        let changes = match batch.last() {
            Some(last) => format!(
                "replay_messages = {messages}, replay_position = {}",
                last.id
            ),
            None => format!(
                "result = '{messages} queued', finished_at = {}",
                Db::CURRENT_TIME
            ),
        };
        let audit = &Db::table_names(self.statements).audit;
        let update =
            Query::<Db>::new(format!("UPDATE {audit} SET {changes} WHERE audit_id = $1")).id(id);
        // If a trigger swallowed it, the batch would be queued again and again.
        let is_written = update.uncached().execute(self.conn).await? > 0;
        self.replay_record(id)
            .await?
            .filter(|_| is_written)
            .ok_or(sqlx::Error::RowNotFound)
    }

    /// Makes done rows due again, each in the line of its aggregate. After `false` the transaction must be rolled back:
    /// one of them is no longer done.
    pub(crate) async fn requeue_done(&mut self, batch: &[RowKey]) -> sqlx::Result<bool> {
        // Sorted, so that two replays take the locks in the same order.
        let mut keys_by_consumer = BTreeMap::<_, Vec<_>>::new();
        for row in batch {
            if let Some(key) = row.ordering_key.as_deref() {
                keys_by_consumer.entry(&row.consumer).or_default().push(key);
            }
        }
        for consumer in keys_by_consumer.keys() {
            self.lock_order(consumer).await?;
        }
        let changes = format!(
            "status = CASE WHEN ordering_key IS NULL THEN 'pending' ELSE 'waiting' END, \
             received_at = COALESCE(received_at, stored_at), \
             stored_at = {now}, next_attempt_at = {now}, claimed_at = NULL, done_at = NULL, lost_leases = 0",
            now = Db::CURRENT_TIME
        );
        let done = format!(
            "{} AND status = 'done'",
            has_id(batch.iter().map(|row| row.id))
        );
        if self.update(&changes, &done).await? != batch.len() {
            return Ok(false);
        }
        for (consumer, keys) in keys_by_consumer {
            self.reorder(consumer, &keys).await?;
        }
        Ok(true)
    }
}
