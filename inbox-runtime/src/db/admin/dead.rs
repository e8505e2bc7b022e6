//! Operator actions on the rows of dead-lettered messages: requeue, skip or remove a row.
//!
//! Like all other code, this module takes locks in the order claim, dead letter, order lock, row.

use std::time::Duration;

use inbox_core::__internal::{StoredId, stored_id};

use super::blocked::BlockedKey;
use crate::db::database::Storing;
use crate::db::driver::dialect::for_keys;
use crate::db::driver::query::{all_rows, one_by_one, run};
use crate::db::tables::claim::{BY_KEY, ClaimKey, KEY_COLUMNS};
use crate::db::tables::dead_letters::DeadLetterRows;
use crate::db::tables::stored::Delay;
use crate::db::tables::stored::rows::StoredRows;
use crate::db::values::dead_letter::{DeadLetterEntry, DeadLetterReason};
use crate::db::values::letter_status::IS_OPEN_LETTER;
use crate::db::values::status::MessageStatus;
use crate::db::values::status::MessageStatus::{Dead, Done, Stopped, Waiting};
use crate::db::values::user_data::CONTENT;

struct Locked {
    id: i64,
    status: Option<MessageStatus>,
    ordering_key: Option<String>,
}

impl<Db: Storing> StoredRows<'_, Db> {
    /// Unblocks an ordering key by skipping its head. Returns `false` if that head no longer blocks it.
    pub(crate) async fn skip(&mut self, blocked: &BlockedKey) -> sqlx::Result<bool> {
        let id = stored_id(&blocked.message_id, blocked.tenant.as_deref());
        let key = ClaimKey::new(&blocked.consumer, StoredId::from_encoded(&id));
        self.lock_order(key.consumer).await?;
        let Some(row) = self.lock_row(key).await? else {
            return Ok(false);
        };
        let head = format!("id = {} AND status = {Stopped}", blocked.head);
        let is_skipped = self.update(&format!("status = {Dead}"), &head).await? > 0;
        self.reorder(&blocked.consumer, row.ordering_key.as_deref().as_slice())
            .await?;
        Ok(is_skipped)
    }

    /// Copies the messages of dead letters into this table in order, due now. Returns `false` if an id has an
    /// unfinished row, in which case the transaction must be rolled back.
    ///
    /// The caller must hold the consumer's [order lock](Self::lock_order).
    pub(crate) async fn queue_dead_letters(
        &mut self,
        letters: &[(&DeadLetterEntry, ClaimKey<'_>)],
    ) -> sqlx::Result<bool> {
        let (table, now) = (self.table, Db::CURRENT_TIME);
        let has_row = |(_, key): &(_, ClaimKey<'_>)| {
            format!("SELECT id FROM {table} WHERE {}", key.condition::<Db>())
        };
        let selects = Vec::from_iter(letters.iter().map(has_row)).join("; ");
        if !letters.is_empty() && !all_rows::<Db>(self.conn, selects).await?.is_empty() {
            for &(entry, key) in letters {
                if !self.queue_dead_letter(entry, key).await? {
                    return Ok(false);
                }
            }
            return Ok(true);
        }
        // Without rows to replace, the messages need not leave the server.
        let from = &self.tables.dead_letters;
        let or_nothing = Db::on_conflict(table, KEY_COLUMNS, &[("is_retry", "1")], "FALSE");
        let copy = |(entry, _): &(&DeadLetterEntry, _)| {
            format!(
                "INSERT INTO {table} ({KEY_COLUMNS}, {CONTENT}, created_at, next_attempt_at) \
             SELECT {KEY_COLUMNS}, {CONTENT}, created_at, {now} FROM {from} WHERE id = {} {or_nothing}",
                entry.id.0
            )
        };
        let copied = one_by_one::<Db>(self.conn, Vec::from_iter(letters.iter().map(copy))).await;
        Ok(copied.map_err(Db::explain_sequence_error)? == letters.len())
    }

    /// Queues one dead letter, and replaces its ended row if it has one.
    async fn queue_dead_letter(
        &mut self,
        entry: &DeadLetterEntry,
        key: ClaimKey<'_>,
    ) -> sqlx::Result<bool> {
        // Check first, because MySQL counts a row that an upsert leaves unchanged as affected.
        let row = self.lock_row(key).await?;
        let has_ended = |row: &Locked| matches!(row.status, Some(Dead | Stopped | Done));
        if !row.as_ref().is_none_or(has_ended) {
            return Ok(false);
        }
        let dequeued = row.and_then(|row| Some((row.id, row.ordering_key?)));
        let letter = DeadLetterRows::<Db>::new(self.conn, self.statements).read(entry.id.0);
        let letter = letter.await?.ok_or(sqlx::Error::RowNotFound)?;
        let columns = letter.columns();
        let parking = self.upsert_parked(key, &columns, None, Delay::default(), Duration::ZERO);
        let is_queued = parking.await?;
        if let Some((id, ordering_key)) = dequeued {
            self.update(&format!("status = {Waiting}"), &format!("id = {id}"))
                .await?;
            self.reorder(key.consumer, &[&ordering_key]).await?;
        }
        Ok(is_queued)
    }

    /// Deletes the dead rows of one consumer's messages, unless they still have open dead letters, and unblocks their
    /// ordering keys. The row of a rerun becomes done again instead.
    ///
    /// The caller must hold the consumer's [order lock](Self::lock_order).
    pub(crate) async fn remove_dead(&mut self, keys: &[ClaimKey<'_>]) -> sqlx::Result<()> {
        let Some(consumer) = keys.first().map(|key| key.consumer) else {
            return Ok(());
        };
        let (table, lock) = (self.table, Db::FOR_UPDATE);
        let has_key = "message_id = own.message_id AND consumer_name = own.consumer_name";
        let letter = self.select_open_letter(has_key);
        let select = |rows: &str| {
            format!(
                "SELECT id, message_id, ordering_key, rerun, status, ({letter}) AS letter FROM {table} AS own \
                 WHERE {rows} {lock}"
            )
        };
        let selects = for_keys::<Db>(keys.iter().map(|key| key.condition::<Db>()), select);
        let (mut removed, mut unblocked) = (Vec::new(), Vec::new());
        for row in all_rows::<Db>(self.conn, selects.join("; ")).await? {
            if !matches!(MessageStatus::read(&row)?, Some(Dead | Stopped))
                || row.optional_integer("letter")?.is_some()
            {
                continue;
            }
            let (id, message_id) = (row.integer("id")?, row.text("message_id")?);
            let key = keys
                .iter()
                .find(|key| key.message_id.encoded() == message_id);
            let is_restored = match key.zip(row.optional_text("rerun")?) {
                Some((&key, _)) => self.restore_done(id, key).await?,
                None => false,
            };
            removed.extend((!is_restored).then_some(id));
            unblocked.extend(row.optional_text("ordering_key")?);
        }
        if !removed.is_empty() {
            run::<Db>(self.conn, Db::delete_by_id(table, &removed)).await?;
        }
        self.reorder(
            consumer,
            &Vec::from_iter(unblocked.iter().map(String::as_str)),
        )
        .await
    }

    /// Selects the id of the oldest open dead letter that meets `has_key`. Ignores those of other messages with the same
    /// id, which have no row.
    fn select_open_letter(&self, has_key: &str) -> String {
        format!(
            "SELECT min(id) FROM {} WHERE {has_key} AND {IS_OPEN_LETTER} AND reason NOT IN ('{}', '{}')",
            self.tables.dead_letters,
            DeadLetterReason::Collision,
            DeadLetterReason::InvalidCreatedAt
        )
    }

    async fn lock_row(&mut self, key: ClaimKey<'_>) -> sqlx::Result<Option<Locked>> {
        let select = format!(
            "SELECT id, status, ordering_key FROM {} WHERE {BY_KEY} {}",
            self.table,
            Db::FOR_UPDATE
        );
        let Some(row) = key.query::<Db>(select).optional(self.conn).await? else {
            return Ok(None);
        };
        Ok(Some(Locked {
            id: row.integer("id")?,
            status: MessageStatus::read(&row)?,
            ordering_key: row.optional_text("ordering_key")?,
        }))
    }

    /// Returns the message's oldest open dead letter.
    pub(super) async fn open_letter(
        &mut self,
        key: ClaimKey<'_>,
    ) -> sqlx::Result<Option<DeadLetterEntry>> {
        let select = key.query::<Db>(self.select_open_letter(BY_KEY));
        match select.one(self.conn).await?.optional_integer(0)? {
            Some(id) => {
                DeadLetterRows::<Db>::new(self.conn, self.statements)
                    .find(id)
                    .await
            }
            None => Ok(None),
        }
    }
}
