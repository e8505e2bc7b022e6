//! A discarded dead letter loses its message, but its row stays for as long as a claim would.
//!
//! To a claim, that row is a dead letter like any other: it blocks copies until a replay supersedes it.

use inbox_core::__internal::PayloadHash;

use super::claim::{BY_KEY, ClaimKey};
use super::dead_letters::{DeadLetterRows, check_written};
use super::erase::IS_NOT_ERASED;
use crate::db::driver::dialect::Dialect;
use crate::db::driver::query::Query;
use crate::db::values::dead_letter::DeadLetter;
use crate::db::values::failure_text::storable_id;
use crate::db::values::letter_status::{IS_BLOCKING, IS_DISCARDED, IS_IN_FORCE, IS_OPEN_LETTER};

impl<Db: Dialect> DeadLetterRows<'_, Db> {
    /// Replaces the message of a locked entry with its hash.
    pub(crate) async fn discard(self, id: i64) -> sqlx::Result<()> {
        let (table, now) = (self.table, Db::CURRENT_TIME);
        let select = Query::<Db>::new(format!("SELECT payload FROM {table} WHERE id = $1"));
        let hash = PayloadHash::of(&select.integer(id).one(self.conn).await?.payload(0)?);
        let update = Query::<Db>::new(format!(
            "UPDATE {table} SET discarded_at = {now}, payload_hash = $2, payload = $3, headers = '', \
             status = CASE WHEN {IS_OPEN_LETTER} THEN 'discarded' ELSE 'superseded' END WHERE id = $1"
        ));
        let update = update.integer(id).bytes(hash.as_bytes()).bytes(b"");
        check_written(update.execute(self.conn).await?)
    }

    /// Returns `true` if an operator has discarded the message of `letter`, so that this copy need not be kept.
    ///
    /// Any payload counts as a copy if the message was erased, or with `retries_vary`.
    pub(crate) async fn was_discarded(
        self,
        letter: &DeadLetter<'_>,
        retries_vary: bool,
    ) -> sqlx::Result<bool> {
        let Some(id) = letter.id.map(|id| storable_id(id.encoded())) else {
            return Ok(false);
        };
        // If an entry was replayed before its discard, this may be the replayed message, which is the only copy.
        let select = Query::<Db>::new(format!(
            "SELECT message_type FROM {} WHERE {IS_DISCARDED} AND ( \
                 entry_key = $3 AND replayed_at IS NULL \
                 OR consumer_name = $2 AND {IS_BLOCKING} \
                     AND (payload_hash = $4 OR NOT ({IS_NOT_ERASED}) OR {retries_vary}))",
            self.comparable(
                "message_type, entry_key, replayed_at, consumer_name, payload_hash, erased_at",
                IS_IN_FORCE
            )
        ));
        let (entry_key, hash) = (
            letter.entry_key(),
            PayloadHash::of(&letter.content.original.payload),
        );
        let select = select
            .id(&*id)
            .id(letter.consumer)
            .bytes(&entry_key)
            .bytes(hash.as_bytes());
        // The column's collation may ignore case.
        let message_type = letter.content.message_type();
        for row in select.uncached().all(self.conn).await? {
            let discarded = row.optional_text(0)?;
            if discarded.as_deref() == message_type.as_deref()
                || (retries_vary && !letter.content.has_other_type(discarded.as_deref()))
            {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Stops the discarded entries with this key from blocking it, because another entry with the key is replayed.
    /// The replayed message holds back copies from now on, and later its claim or its dead letter does.
    pub(crate) async fn supersede_discarded(self, key: ClaimKey<'_>) -> sqlx::Result<()> {
        let update = key.query::<Db>(format!(
            "UPDATE {} SET status = 'superseded' WHERE {BY_KEY} AND {IS_DISCARDED} AND {IS_BLOCKING}",
            self.table
        ));
        update.execute(self.conn).await.map(drop)
    }

    /// Deletes the discarded entries with this key.
    pub(crate) async fn forget_discarded(self, key: ClaimKey<'_>) -> sqlx::Result<()> {
        let table = self.table;
        let delete = format!("DELETE FROM {table} WHERE {BY_KEY} AND {IS_DISCARDED}");
        key.query::<Db>(delete).execute(self.conn).await.map(drop)
    }
}
