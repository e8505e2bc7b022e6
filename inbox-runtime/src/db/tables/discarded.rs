//! A discarded dead letter loses its message, but its row stays for as long as a claim would.
//!
//! To a claim, that row is a dead letter like any other: it blocks copies until a replay supersedes it.

use inbox_core::__internal::PayloadHash;

use super::claim::{BY_KEY, ClaimKey};
use super::dead_letters::{DeadLetterRows, check_written};
use super::erase::IS_NOT_ERASED;
use crate::db::driver::chunks::by_size;
use crate::db::driver::dialect::{Dialect, for_keys, has_id};
use crate::db::driver::query::{Query, changed, one_by_one};
use crate::db::values::dead_letter::{DeadLetter, DeadLetterEntry};
use crate::db::values::failure_text::storable_id;
use crate::db::values::letter_status::{IS_BLOCKING, IS_DISCARDED, IS_IN_FORCE, IS_OPEN_LETTER};

impl<Db: Dialect> DeadLetterRows<'_, Db> {
    /// Replaces the messages of locked entries with their hashes.
    pub(crate) async fn discard(self, entries: &[DeadLetterEntry]) -> sqlx::Result<()> {
        let (table, now, nothing) = (self.table, Db::CURRENT_TIME, Db::bytes_literal(b""));
        for entries in by_size(entries, |it| it.payload_bytes) {
            let rows = has_id(entries.iter().map(|it| it.id.0));
            let select = Query::<Db>::new(format!("SELECT id, payload FROM {table} WHERE {rows}"));
            let mut hashes = String::new();
            for row in select.uncached().all(self.conn).await? {
                let (id, hash): (i64, _) = (row.integer(0)?, PayloadHash::of(&row.payload(1)?));
                hashes += &format!(" WHEN {id} THEN {}", Db::bytes_literal(hash.as_bytes()));
            }
            let update = format!(
                "UPDATE {table} SET discarded_at = {now}, payload_hash = CASE id{hashes} END, payload = {nothing}, \
                 headers = '', status = CASE WHEN {IS_OPEN_LETTER} THEN 'discarded' ELSE 'superseded' END WHERE {rows}"
            );
            let discarded = changed::<Db>(self.conn, update).await?;
            check_written((discarded == entries.len()).into())?;
        }
        Ok(())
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
        let (entry_key, hash) = (letter.entry_key(), letter.content.payload_hash());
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

    /// Deletes the discarded entries with these keys.
    pub(crate) async fn forget_discarded(self, keys: &[ClaimKey<'_>]) -> sqlx::Result<()> {
        let delete =
            |rows: &str| format!("DELETE FROM {} WHERE {rows} AND {IS_DISCARDED}", self.table);
        let deletes = for_keys::<Db>(keys.iter().map(|key| key.condition::<Db>()), delete);
        one_by_one::<Db>(self.conn, deletes).await.map(drop)
    }
}
