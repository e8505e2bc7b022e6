//! What an operator does to the outbox: list, retry, redirect, discard.

use std::time::SystemTime;

use inbox_core::{Envelope, InvalidDocument};

use super::record::unsent;
use super::rows::{OutboxRows, OutboxState};
use crate::db::dialect::{Dialect, has_id};
use crate::db::driver::{Query, Row, changed};
use crate::db::filter::Filter;
use crate::db::time::moment;

/// A message of the outbox that is not sent, without its payload.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct OutboxEntry {
    /// The number by which an operator names it. Later messages have higher ones.
    pub id: i64,
    /// The id under which it is published.
    pub message_id: String,
    /// Where it goes.
    pub destination: String,
    /// The key whose later messages wait for it.
    pub held_key: Option<String>,
    /// When it was written; of one that has waited after a delay, when that ended.
    pub created_at: SystemTime,
    /// How often it has failed.
    pub attempts: u32,
    /// What the last attempt was answered.
    pub failure: Option<String>,
}

impl OutboxEntry {
    fn read<Db: Dialect>(row: &Row<Db>) -> sqlx::Result<Self> {
        Ok(Self {
            id: row.integer(0)?,
            message_id: row.text(1)?,
            destination: row.text(2)?,
            held_key: row.optional_text(3)?,
            created_at: moment(row.integer(4)?),
            attempts: row.integer(5)?,
            failure: row.optional_text(6)?,
        })
    }
}

impl<Db: Dialect> OutboxRows<'_, Db> {
    /// Returns one page of the messages in a state, and the first of the next page if there is one.
    pub(crate) async fn list(
        &mut self,
        state: OutboxState,
        filter: &Filter,
    ) -> sqlx::Result<Vec<OutboxEntry>> {
        let (after, limit) = (filter.after.unwrap_or(0), filter.page_size() + 1);
        let select = Query::<Db>::new(format!(
            "SELECT id, message_id, destination, held_key, {}, attempts, failure FROM {} WHERE {} LIMIT $2",
            Db::epoch_microseconds("created_at"),
            self.table,
            state.oldest_first("AND id > $1"),
        ));
        let rows = select.integer(after).integer(limit).uncached();
        rows.all(self.conn)
            .await?
            .iter()
            .map(OutboxEntry::read)
            .collect()
    }

    /// The message of a row.
    pub(crate) async fn message(&mut self, id: i64) -> sqlx::Result<Option<Envelope>> {
        let select = format!("SELECT headers, payload FROM {} WHERE id = $1", self.table);
        let select = Query::<Db>::new(select).integer(id).uncached();
        let Some(row) = select.optional(self.conn).await? else {
            return Ok(None);
        };
        let envelope = Envelope::from_document(&row.text(0)?, row.bytes(1)?);
        let corrupt = |error: InvalidDocument| sqlx::Error::Decode(error.into());
        envelope.map(Some).map_err(corrupt)
    }

    /// Makes these rows due now if they are dead or wait for a time, and returns how many it changed.
    pub(crate) async fn retry(&mut self, ids: &[i64]) -> sqlx::Result<usize> {
        let changes = format!(
            "status = CASE WHEN status = 'dead' THEN 'waiting' ELSE status END, next_attempt_at = {}",
            Db::CURRENT_TIME
        );
        let waits = "status = 'dead' OR (status <> 'sent' AND next_attempt_at IS NOT NULL)";
        let rows = format!("{} AND ({waits})", has_id(ids.iter().copied()));
        self.update(&changes, &rows).await
    }

    /// Gives those of these rows that are not sent another destination, and returns how many they are. Those that have failed
    /// are due at once.
    pub(crate) async fn redirect(&mut self, ids: &[i64], destination: &str) -> sqlx::Result<u64> {
        // Or a round could blame them for what their old destination has answered.
        self.lock().await?;
        let due = format!("status = 'waiting', next_attempt_at = {}", Db::CURRENT_TIME);
        let failed = "status = 'dead' OR (status = 'waiting' AND next_attempt_at IS NOT NULL)";
        self.update(
            &due,
            &format!("{} AND ({failed})", has_id(ids.iter().copied())),
        )
        .await?;
        let update = Query::<Db>::new(format!(
            "UPDATE {} SET destination = $1, failure = NULL, unroutable_since = NULL WHERE {}",
            self.table,
            unsent(ids.to_vec())
        ));
        update.text(destination).uncached().execute(self.conn).await
    }

    /// Deletes a message that is not sent, lets its key go on, and returns whether there was one.
    pub(crate) async fn discard(&mut self, id: i64) -> sqlx::Result<bool> {
        self.lock().await?;
        let from = format!("{} WHERE id = {id} AND sent_at IS NULL", self.table);
        let select = Query::<Db>::new(format!("SELECT held_key FROM {from}")).uncached();
        let Some(row) = select.optional(self.conn).await? else {
            return Ok(false);
        };
        let key = row.optional_text(0)?;
        let deleted = changed::<Db>(self.conn, format!("DELETE FROM {from}")).await?;
        self.advance(key.as_deref().as_slice()).await?;
        Ok(deleted == 1)
    }
}
