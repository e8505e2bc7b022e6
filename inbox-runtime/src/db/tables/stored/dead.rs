//! Operator actions on the rows of dead-lettered messages: list blocked keys, and requeue, skip or remove a row.
//!
//! Like all other code, this module takes locks in the order claim, dead letter, order lock, row.

use inbox_core::__internal::{StoredId, stored_id};

use super::rows::StoredRows;
use super::scan::RECEIVED;
use crate::db::database::Storing;
use crate::db::driver::query::Query;
use crate::db::tables::claim::{BY_KEY, ClaimKey};
use crate::db::tables::dead_letters::{DeadLetterRows, IS_OPEN_LETTER};
use crate::db::tables::filter::Filter;
use crate::db::values::dead_letter::{DeadLetterEntry, DeadLetterReason};
use crate::db::values::row_id::WaitingId;
use crate::db::values::status::MessageStatus::{Dead, Done, Stopped, Waiting};
use crate::db::values::status::{IS_NOT_OVER, MessageStatus};
use crate::db::values::tenant::{id_and_tenant, without_tenant};

/// An ordering key whose messages wait behind a dead letter.
///
/// # Examples
///
/// ```
/// # use inbox_runtime::admin::{BlockedKey, Page};
/// # fn example(page: Page<BlockedKey>) {
/// for key in page.entries {
///     println!("{} blocks {} messages of {}", key.message_id, key.waiting, key.ordering_key);
/// }
/// # }
/// ```
#[derive(Debug, Clone, PartialEq, Eq, serde::Serialize)]
#[non_exhaustive]
pub struct BlockedKey {
    /// The row id of the *head*, which is the stored message that blocks the key.
    pub head: WaitingId,
    /// The consumer.
    pub consumer: String,
    /// The tenant that the key belongs to, if any.
    pub tenant: Option<String>,
    /// The ordering key. A key with a NUL or more than 255 bytes is replaced by `sha256:` and its hash.
    pub ordering_key: String,
    /// The message id of the head.
    pub message_id: String,
    /// The head's dead letter, or `None` if it was deleted or closed manually.
    pub dead_letter: Option<DeadLetterEntry>,
    /// How many messages wait behind the head, counted up to [`MAX_WAITING`](Self::MAX_WAITING).
    pub waiting: u64,
}

impl BlockedKey {
    /// The number at which counting stops. A `waiting` of this value means at least that many.
    pub const MAX_WAITING: u64 = 10_000;
}

/// The result of queueing a dead letter's message.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Requeued {
    /// The message had no row, or a dead one.
    New,
    /// The message's row showed that it was processed.
    WasDone,
    /// The message already has an unfinished row, so nothing has changed.
    AlreadyQueued,
}

struct Locked {
    id: i64,
    status: MessageStatus,
    ordering_key: Option<String>,
}

impl<Db: Storing> StoredRows<'_, Db> {
    /// Returns one page of blocked ordering keys, and the first of the next page if there is one.
    pub(crate) async fn blocked(&mut self, filter: &Filter) -> sqlx::Result<Vec<BlockedKey>> {
        let (after, limit) = (filter.after.unwrap_or(0), filter.page_size() + 1);
        let period = filter.period::<Db>(RECEIVED);
        let select = filter.query::<Db>(Db::TENANT_OF_ID, |matches| {
            format!(
                "SELECT id, consumer_name, message_id, ordering_key FROM {} \
                 WHERE status = {Stopped}{matches}{period} AND id > {after} ORDER BY id LIMIT {limit}",
                self.table
            )
        });
        let mut keys = Vec::new();
        for row in select.all(self.conn).await? {
            let (consumer, stored_id, ordering_key) = (
                row.text("consumer_name")?,
                row.text("message_id")?,
                row.text("ordering_key")?,
            );
            let key = ClaimKey::new(&consumer, StoredId::from_encoded(&stored_id));
            let (message_id, tenant) = id_and_tenant(&stored_id);
            keys.push(BlockedKey {
                head: WaitingId(row.integer("id")?),
                dead_letter: self.open_letter(key).await?,
                waiting: self.count_waiting(&consumer, &ordering_key).await?,
                consumer,
                ordering_key: without_tenant(&ordering_key, tenant.as_deref()),
                tenant,
                message_id,
            });
        }
        Ok(keys)
    }

    /// Unblocks an ordering key by skipping its head. Returns `false` if that head no longer blocks it.
    pub(crate) async fn skip(&mut self, blocked: &BlockedKey) -> sqlx::Result<bool> {
        let id = stored_id(&blocked.message_id, blocked.tenant.as_deref());
        let key = ClaimKey::new(&blocked.consumer, StoredId::from_encoded(&id));
        let Some(row) = self.lock_row(key).await? else {
            return Ok(false);
        };
        let head = format!("id = {} AND status = {Stopped}", blocked.head);
        let is_skipped = self.update(&format!("status = {Dead}"), &head).await? > 0;
        self.reorder(&blocked.consumer, row.ordering_key.as_deref().as_slice())
            .await?;
        Ok(is_skipped)
    }

    /// Copies a dead letter's message into this table, due now.
    pub(crate) async fn queue_dead_letter(
        &mut self,
        entry: &DeadLetterEntry,
        key: Option<ClaimKey<'_>>,
    ) -> sqlx::Result<Requeued> {
        let Some(key) = key else {
            return Ok(match self.queue_unidentified(entry).await? {
                true => Requeued::New,
                false => Requeued::AlreadyQueued,
            });
        };
        // Check first, because MySQL counts a row that an upsert leaves unchanged as affected.
        let row = self.lock_row(key).await?;
        let requeued = match row.as_ref().map(|row| row.status) {
            None | Some(Dead | Stopped) => Requeued::New,
            Some(Done) => Requeued::WasDone,
            Some(_) => return Ok(Requeued::AlreadyQueued),
        };
        let dequeued = row.and_then(|row| Some((row.id, row.ordering_key?)));
        let letter = DeadLetterRows::<Db>::new(self.conn, self.statements).read(entry.id.0);
        let letter = letter.await?.ok_or(sqlx::Error::RowNotFound)?;
        let park = key
            .query::<Db>(Db::sql(self.statements).park.text())
            .text(&*entry.source)
            .text(&*letter.document)
            .bytes(&letter.payload)
            .integer(0)
            .text(entry.message_type.as_deref())
            .time(key.created_at)
            .text(None)
            .id(letter.caused_by.as_deref());
        let is_queued = park
            .execute(self.conn)
            .await
            .map_err(Db::explain_sequence_error)?
            > 0;
        if let Some((id, ordering_key)) = dequeued {
            self.update(&format!("status = {Waiting}"), &format!("id = {id}"))
                .await?;
            self.reorder(key.consumer, &[&ordering_key]).await?;
        }
        Ok(if is_queued {
            requeued
        } else {
            Requeued::AlreadyQueued
        })
    }

    /// Deletes a dead row unless it still has an open dead letter, and unblocks its ordering key. The row of a rerun
    /// becomes done again instead.
    pub(crate) async fn remove_dead(&mut self, key: ClaimKey<'_>) -> sqlx::Result<()> {
        if let Some(row) = self.lock_row(key).await?
            && matches!(row.status, Dead | Stopped)
            && self.open_letter(key).await?.is_none()
        {
            if !self.restore_done(row.id, key).await? {
                let delete = Query::<Db>::new(format!("DELETE FROM {} WHERE id = $1", self.table));
                delete.integer(row.id).execute(self.conn).await?;
            }
            self.reorder(key.consumer, row.ordering_key.as_deref().as_slice())
                .await?;
        }
        Ok(())
    }

    async fn lock_row(&mut self, key: ClaimKey<'_>) -> sqlx::Result<Option<Locked>> {
        self.lock_order(key.consumer).await?;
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

    /// Returns the message's oldest open dead letter. Ignores those of other messages with its id, which have no row.
    async fn open_letter(&mut self, key: ClaimKey<'_>) -> sqlx::Result<Option<DeadLetterEntry>> {
        let select = key.query::<Db>(format!(
            "SELECT min(id) FROM {} WHERE {BY_KEY} AND {IS_OPEN_LETTER} AND reason NOT IN ('{}', '{}')",
            Db::table_names(self.statements).dead_letters,
            DeadLetterReason::Collision, DeadLetterReason::InvalidCreatedAt
        ));
        match select.one(self.conn).await?.optional_integer(0)? {
            Some(id) => {
                DeadLetterRows::<Db>::new(self.conn, self.statements)
                    .find(id)
                    .await
            }
            None => Ok(None),
        }
    }

    async fn count_waiting(&mut self, consumer: &str, ordering_key: &str) -> sqlx::Result<u64> {
        let select = Query::<Db>::new(format!(
            "SELECT count(*) FROM (SELECT 1 FROM {} WHERE consumer_name = $1 AND ordering_key = $2 \
             AND {IS_NOT_OVER} AND status = {Waiting} LIMIT {}) AS behind",
            self.table,
            BlockedKey::MAX_WAITING
        ));
        select
            .id(consumer)
            .id(ordering_key)
            .one(self.conn)
            .await?
            .integer(0)
    }
}
