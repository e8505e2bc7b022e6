//! Order per aggregate, by one rule: an aggregate has at most one head, and its other messages are `waiting`.
//!
//! The head is `pending`, `processing` or `stopped`. So a lease needs to know nothing of order, and costs the same
//! however many wait. Whoever adds to an aggregate or ends its head advances it, under the consumer's lock. Receipts
//! take their ids under that lock too, so that a later one is never visible before an earlier one.
//!
//! A handler's transaction does not advance: its snapshot may be old. Its row keeps `claimed_at` as a reminder until
//! the ack has passed the turn on, or after a crash the reaper.

use std::collections::BTreeSet;

use inbox_core::__private::storable_key;

use super::rows::{BATCH_SIZE, StoredRows};
use crate::db::dialect::{Dialect, has_id};
use crate::db::driver::Query;
use crate::db::lock::lock;

/// The condition for a row that no longer holds up its aggregate.
const IS_OVER: &str = "status IN ('done', 'dead')";

/// An ordering key as it is stored.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(crate) struct StoredKey(String);

impl StoredKey {
    /// The key itself, or `sha256:` and its hash if it has more than 255 bytes or a NUL.
    pub(crate) fn new(key: &str) -> Self {
        Self(storable_key(key).into_owned())
    }

    /// The text in the column `ordering_key`.
    pub(crate) fn as_str(&self) -> &str {
        &self.0
    }
}

/// A head that has ended, and whose turn is to be passed on.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct FinishedHead {
    /// Its row.
    pub(crate) row: i64,
    /// Its aggregate.
    pub(crate) ordering_key: StoredKey,
}

/// How a database finds the next heads.
pub(crate) trait Advancing: Dialect {
    /// The oldest waiting row of each of these aggregates that has no head.
    fn next_heads(
        rows: &mut StoredRows<'_, Self>,
        consumer: &str,
        keys: &[&str],
    ) -> impl Future<Output = sqlx::Result<Vec<i64>>> + Send {
        async move {
            let mut heads = Vec::new();
            for key in keys {
                let select = Query::<Self>::new(select_head(rows.table, "$1", "$2"));
                if let Some(first) = select.id(consumer).id(*key).optional(rows.conn).await?
                    && first.text(1)? == "waiting"
                {
                    heads.push(first.integer(0)?);
                }
            }
            Ok(heads)
        }
    }
}

/// Selects id and status of an aggregate's head, or else of its oldest waiting row. That is one step into the index,
/// because the words sort so: dead, done; pending, processing, stopped; waiting.
pub(in crate::db) fn select_head(table: &str, consumer: &str, key: &str) -> String {
    format!(
        "SELECT id, status FROM {table} WHERE consumer_name = {consumer} AND ordering_key = {key} \
         AND status >= 'pending' ORDER BY status, id LIMIT 1"
    )
}

impl<Db: Advancing> StoredRows<'_, Db> {
    /// Takes the lock under which a consumer's aggregates grow and advance.
    pub(crate) async fn lock_order(&mut self, consumer: &str) -> sqlx::Result<()> {
        lock::<Db>(self.conn, self.statements, &format!("order of {consumer}")).await
    }

    /// Gives each of these aggregates a head if it has none. Needs [the lock](Self::lock_order).
    ///
    /// Returns `false` if one is left without, because somebody has locked its next row.
    pub(crate) async fn advance(&mut self, consumer: &str, keys: &[&str]) -> sqlx::Result<bool> {
        let mut keys = keys.to_vec();
        keys.sort_unstable();
        keys.dedup();
        let heads = Db::next_heads(self, consumer, &keys).await?;
        let count = heads.len();
        // The clock may have been set back while it waited.
        let changes = format!(
            "status = 'pending', \
             next_attempt_at = CASE WHEN stored_at > {now} THEN COALESCE(not_before, {now}) ELSE next_attempt_at END",
            now = Db::CURRENT_TIME
        );
        Ok(count == 0 || self.update_unlocked(&changes, &has_id(heads)).await? == count)
    }

    /// [`advance`](Self::advance) for an operator's act. It may have brought back older rows, so a head that has not
    /// begun steps back in line. And it waits for rows that are locked, because it leaves no reminder.
    pub(super) async fn reorder(&mut self, consumer: &str, keys: &[&str]) -> sqlx::Result<()> {
        for key in BTreeSet::from_iter(keys) {
            let first = Query::<Db>::new(select_head(self.table, "$1", "$2")).uncached();
            if let Some(first) = first.id(consumer).id(*key).optional(self.conn).await?
                && first.text(1)? == "pending"
            {
                let head = format!("{} AND status = 'pending'", has_id([first.integer(0)?]));
                self.update("status = 'waiting'", &head).await?;
            }
        }
        if !self.advance(consumer, keys).await? {
            let heads = has_id(Db::next_heads(self, consumer, keys).await?);
            self.ids(&format!("{heads} {}", Db::FOR_UPDATE)).await?;
            self.advance(consumer, keys).await?;
        }
        Ok(())
    }

    /// Advances the aggregates of heads that have ended, and removes their reminders.
    pub(crate) async fn advance_finished(
        &mut self,
        consumer: &str,
        heads: &[FinishedHead],
    ) -> sqlx::Result<()> {
        let now = Db::CURRENT_TIME;
        let ended = format!(
            "{} AND {IS_OVER}",
            has_id(heads.iter().map(|head| head.row))
        );
        let keys: Vec<_> = heads
            .iter()
            .map(|head| head.ordering_key.as_str())
            .collect();
        self.lock_order(consumer).await?;
        // First, so that a head that ends between the two statements keeps its reminder.
        let passed =
            format!("claimed_at = NULL, done_at = CASE WHEN status = 'done' THEN {now} END");
        self.update_unlocked(&passed, &ended).await?;
        if !self.advance(consumer, &keys).await? {
            self.update_unlocked(&format!("claimed_at = {now}, done_at = NULL"), &ended)
                .await?;
        }
        Ok(())
    }

    /// Turns that nobody has passed on yet, each with its consumer; a thousand at most.
    pub(crate) async fn finished_heads(&mut self) -> sqlx::Result<Vec<(String, FinishedHead)>> {
        let select = Query::<Db>::new(format!(
            "SELECT consumer_name, id, ordering_key FROM {} WHERE {IS_OVER} AND claimed_at IS NOT NULL \
             ORDER BY claimed_at LIMIT {BATCH_SIZE}",
            self.table
        ));
        let mut heads = Vec::new();
        for found in select.uncached().all(self.conn).await? {
            let (row, ordering_key) = (found.integer(1)?, StoredKey(found.text(2)?));
            heads.push((found.text(0)?, FinishedHead { row, ordering_key }));
        }
        Ok(heads)
    }
}
