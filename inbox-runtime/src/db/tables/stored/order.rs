//! Keeps messages in order with one rule: an ordering key has at most one *head*, and its other rows are `waiting`.
//!
//! The head is `pending`, `processing` or `stopped`. Leasing can therefore ignore order, and its cost does not depend
//! on how many rows wait. Any code that adds a row or ends a head *advances* the key, under the consumer's lock.
//! Inserts get their ids under that lock too, so a later row never becomes visible before an earlier one.
//!
//! The one exception is the row of an inline dead letter, which is written without the lock, because a hook runs in its
//! transaction. Its key had no rows. If a replay has just given it a head, that runs, and the others stay blocked.
//!
//! It follows that a key's first deliveries finish in the order of their ids. An unfinished row that is older than a
//! done one was queued again by an operator, and has `is_retry = 1`. PostgreSQL's search for a head relies on that.
//!
//! A handler's transaction does not advance the key, because its snapshot may be old. Instead, its row keeps
//! `claimed_at` as a *reminder* until the ack advances the key, or the reaper does after a crash.
//!
//! That happens in the transaction of the next lease. The new head gets no preference there: it competes with the other
//! due rows by its age, so a busy key cannot starve them.

use std::collections::BTreeSet;
use std::time::Duration;

use super::key::StoredKey;
use super::lease::{FinishedHead, Lease, REAPER_BATCH_SIZE};
use super::rows::StoredRows;
use crate::db::database::Storing;
use crate::db::driver::dialect::{Dialect, has_id};
use crate::db::driver::lock::lock;
use crate::db::driver::query::{Query, Row, one_by_one};
use crate::db::tables::position::Position;
use crate::db::values::status::MessageStatus::{Done, Pending, Waiting};
use crate::db::values::status::{IS_NOT_OVER, IS_OVER, MessageStatus};

/// Returns the name of the lock for adding to and advancing a consumer's ordering keys.
pub(in crate::db) fn order_lock(consumer: &str) -> String {
    format!("order of {consumer}")
}

/// Selects the id and status of a key's head, or else of its oldest waiting row. This is a single index lookup, because
/// of the order of the [statuses](MessageStatus). PostgreSQL has `first_row` instead.
pub(in crate::db) fn select_head(table: &str, consumer: &str, key: &str) -> String {
    let first = first_unfinished(consumer, key, 1);
    format!("SELECT id, status FROM {table} WHERE {first}")
}

/// Returns the SQL that follows WHERE, for the first unfinished rows of a key.
fn first_unfinished(consumer: &str, key: &str, limit: usize) -> String {
    format!(
        "consumer_name = {consumer} AND ordering_key = {key} AND {IS_NOT_OVER} ORDER BY status, id LIMIT {limit}"
    )
}

/// The head of an ordering key, or its oldest waiting row if it has no head.
#[derive(Debug, Clone, Copy)]
pub(crate) struct FirstRow {
    pub(super) id: i64,
    status: Option<MessageStatus>,
}

impl FirstRow {
    pub(in crate::db) fn read<Db: Dialect>(row: &Row<Db>) -> sqlx::Result<Self> {
        Ok(Self {
            id: row.integer("id")?,
            status: MessageStatus::read(row)?,
        })
    }
}

fn with_status(rows: &[FirstRow], status: MessageStatus) -> Vec<i64> {
    let matching = rows.iter().filter(|row| row.status == Some(status));
    matching.map(|row| row.id).collect()
}

impl<Db: Storing> StoredRows<'_, Db> {
    /// Takes the lock for adding to and advancing a consumer's ordering keys.
    pub(crate) async fn lock_order(&mut self, consumer: &str) -> sqlx::Result<()> {
        lock::<Db>(self.conn, self.statements, &order_lock(consumer)).await
    }

    /// Gives each key a head if it has none. Its `first` row must have been read under [the lock](Self::lock_order).
    ///
    /// Leases have already `reached` a position, so a head that was due earlier is placed right after it.
    ///
    /// Returns `false` if a key got no head because its next row is locked.
    pub(crate) async fn advance(
        &mut self,
        first: &[FirstRow],
        reached: Position,
    ) -> sqlx::Result<bool> {
        let heads = with_status(first, Waiting);
        let count = heads.len();
        let now = Db::CURRENT_TIME;
        let next = (reached.time > 0).then(|| reached.plus(Duration::from_micros(1)));
        let or_next = next
            .and_then(Position::timestamp::<Db>)
            .map(|next| format!("WHEN next_attempt_at < {next} AND {next} <= {now} THEN {next}"))
            .unwrap_or_default();
        // If the clock was set back by an hour while the row waited, its due time would block the key for that hour.
        let changes = format!(
            "status = {Pending}, next_attempt_at = CASE WHEN stored_at > {now} THEN COALESCE(not_before, {now}) \
             {or_next} ELSE next_attempt_at END"
        );
        Ok(count == 0 || self.update_unlocked(&changes, &has_id(heads)).await? == count)
    }

    /// Deletes a leased row, and advances its ordering key. Returns `false` if the lease was lost.
    pub(crate) async fn remove_leased(
        &mut self,
        consumer: &str,
        lease: Lease,
        ordering_key: Option<&StoredKey>,
    ) -> sqlx::Result<bool> {
        self.lock_order(consumer).await?;
        if !self.lock_leased(lease).await? {
            return Ok(false);
        }
        self.remove(&[lease]).await?;
        self.reorder(consumer, ordering_key.map(StoredKey::as_str).as_slice())
            .await?;
        Ok(true)
    }

    /// Takes a leased row out of its ordering key, and advances that key. Returns `false` if the lease was lost.
    pub(crate) async fn leave_key(
        &mut self,
        consumer: &str,
        lease: Lease,
        key: &StoredKey,
    ) -> sqlx::Result<bool> {
        self.lock_order(consumer).await?;
        if !self.lock_leased(lease).await? {
            return Ok(false);
        }
        self.update("ordering_key = NULL", &has_id([lease.row]))
            .await?;
        self.reorder(consumer, &[key.as_str()]).await.and(Ok(true))
    }

    /// Returns the ids of a key's first unfinished rows, in the order in which they will run.
    pub(crate) async fn unfinished_of(
        &mut self,
        consumer: &str,
        key: &StoredKey,
        limit: usize,
    ) -> sqlx::Result<Vec<i64>> {
        let (consumer, key) = (Db::text_literal(consumer), Db::text_literal(key.as_str()));
        self.ids(&first_unfinished(&consumer, &key, limit)).await
    }

    /// Like [`advance`](Self::advance), outside the usual course of a key. Older rows may have been requeued, so a
    /// pending head returns to `waiting` first. This waits for locked rows, because it leaves no reminder.
    pub(in crate::db) async fn reorder(
        &mut self,
        consumer: &str,
        keys: &[&str],
    ) -> sqlx::Result<()> {
        if keys.is_empty() {
            return Ok(());
        }
        // A rerun has up to 500 keys. With a round trip for each, it would always time out from 20 ms away.
        let (table, keys) = (self.table, BTreeSet::from_iter(keys.iter().copied()));
        let heads = with_status(&Db::first_rows(self, consumer, &keys).await?, Pending);
        let demote = |id| {
            format!("UPDATE {table} SET status = {Waiting} WHERE id = {id} AND status = {Pending}")
        };
        one_by_one::<Db>(self.conn, Vec::from_iter(heads.iter().map(demote))).await?;
        let first = Db::first_rows(self, consumer, &keys).await?;
        if !self.advance(&first, Position::START).await? {
            let heads = has_id(with_status(&first, Waiting));
            self.ids(&format!("{heads} {}", Db::FOR_UPDATE)).await?;
            let first = Db::first_rows(self, consumer, &keys).await?;
            self.advance(&first, Position::START).await?;
        }
        Ok(())
    }

    /// Advances the keys of heads that have ended, and clears their reminders.
    pub(in crate::db) async fn advance_finished(
        &mut self,
        consumer: &str,
        heads: &[FinishedHead],
        reached: Position,
    ) -> sqlx::Result<()> {
        let rows = has_id(heads.iter().map(|head| head.row));
        let keys = heads
            .iter()
            .map(|head| head.ordering_key.as_str())
            .collect();
        self.lock_order(consumer).await?;
        // Select these first, so that a head that ends after its key was examined keeps its reminder.
        let ended = format!("{rows} AND {IS_OVER} {}", Db::SKIP_LOCKED);
        let ended = has_id(self.ids(&ended).await?);
        let first = Db::first_rows(self, consumer, &keys).await?;
        if self.advance(&first, reached).await? {
            let now = Db::CURRENT_TIME;
            let cleared =
                format!("claimed_at = NULL, done_at = CASE WHEN status = {Done} THEN {now} END");
            self.update(&cleared, &ended).await?;
        }
        Ok(())
    }

    /// Returns up to 1,000 ended heads whose keys have not been advanced, each with its consumer.
    pub(crate) async fn finished_heads(&mut self) -> sqlx::Result<Vec<(String, FinishedHead)>> {
        self.finished_heads_among("TRUE").await
    }

    pub(in crate::db) async fn finished_heads_among(
        &mut self,
        rows: &str,
    ) -> sqlx::Result<Vec<(String, FinishedHead)>> {
        let select = Query::<Db>::new(format!(
            "SELECT consumer_name, id, ordering_key FROM {} WHERE {IS_OVER} AND claimed_at IS NOT NULL \
             AND {rows} ORDER BY claimed_at LIMIT {REAPER_BATCH_SIZE}",
            self.table
        ));
        let mut heads = Vec::new();
        for found in select.uncached().all(self.conn).await? {
            // A leased row that was set to `done` by hand keeps `claimed_at`, even if it has no key.
            let key = found.optional_text(2)?.unwrap_or_default();
            let (row, ordering_key) = (found.integer(1)?, StoredKey(key));
            heads.push((found.text(0)?, FinishedHead { row, ordering_key }));
        }
        Ok(heads)
    }
}
