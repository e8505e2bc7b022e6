//! Stores deliveries for a stored handler, with one query for known ids and one insert for the rest.

use std::collections::{BTreeSet, HashMap};
use std::time::Duration;

use bytes::Bytes;
use inbox_core::__internal::errors::inbox_table_error;

use super::key::StoredKey;
use super::message::{Inserted, NewMessage};
use super::park::WaitingMessage;
use super::rows::StoredRows;
use crate::db::database::Storing;
use crate::db::tables::claim::{ClaimKey, ExistingClaim, watermark};
use crate::db::tables::dead_letters::DeadLetterRows;
use crate::db::tables::position::Position;
use crate::db::values::content::{Content, Difference};
use crate::db::values::status::MessageStatus::{self, Dead, Done, Stopped};

const ID_TOO_LOW: &str = "the table's sequence is behind, so a message would precede earlier ones of its ordering \
    key; `inbox check` prints the remedy";

/// The result of storing a message. It is stored only if its id is new.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum StoreOutcome {
    Stored,
    /// It is a proven copy of a processed or unfinished message.
    Copy,
    CopyOfDeadLetter,
    /// Its id belongs to another message, which is processed or unfinished.
    Taken(Difference),
    /// Its id belongs to another message's dead letter. A payload that was discarded counts as another one.
    Blocked(Difference),
    /// No copy was found, but it is below the watermark.
    Late,
}

/// A stored message or a dead letter with the id of a received message.
struct Found {
    status: Option<MessageStatus>,
    payload: Option<Bytes>,
    message_type: Option<String>,
    is_letter: bool,
}

impl Found {
    const fn is_dead(&self) -> bool {
        matches!(self.status, Some(Dead | Stopped))
    }

    fn difference(&self, content: Content<'_>) -> Option<Difference> {
        let (payload, message_type) = (self.payload.as_deref(), self.message_type.as_deref());
        let has_payload = payload == Some(&content.original.payload[..]);
        let is_copy = if self.is_dead() {
            // A dead row never runs. Only its dead letter keeps the message, and that may have been replayed.
            self.is_letter && has_payload && message_type == content.message_type().as_deref()
        } else {
            let may_be_erased = self.status == Some(Done) && payload.is_some_and(<[u8]>::is_empty);
            has_payload || may_be_erased
        };
        content.difference(message_type, !is_copy)
    }
}

impl<Db: Storing> StoredRows<'_, Db> {
    /// Stores one consumer's messages in order, and [advances](Self::advance) their keys. Their ids must be distinct.
    ///
    /// If another process stores a copy concurrently, this fails with a unique violation, and a retry finds the copy.
    ///
    /// An outcome that leads to a blocking dead letter holds only until this transaction ends. A later one must
    /// [look again](Self::look_again).
    pub(crate) async fn store(
        &mut self,
        consumer: &str,
        batch: &[NewMessage<'_>],
        reached: Position,
    ) -> sqlx::Result<Vec<StoreOutcome>> {
        let has_keys = batch.iter().any(|one| one.ordering_key.is_some());
        if has_keys {
            self.lock_order(consumer).await?;
        }
        let messages = Vec::from_iter(batch.iter().map(|one| one.message));
        let mut known = self.known(consumer, &messages).await?;
        let blocks_id = |it: &_| matches!(it, StoreOutcome::Blocked(_) | StoreOutcome::Late);
        if !has_keys && known.iter().any(blocks_id) {
            known = self.look_again(consumer, &messages).await?;
        }
        let new = batch
            .iter()
            .zip(&known)
            .filter(|(_, known)| **known == StoreOutcome::Stored);
        let new: Vec<_> = new.map(|(received, _)| *received).collect();
        if new.is_empty() {
            return Ok(known);
        }
        let inserted = self
            .insert(&new)
            .await
            .map_err(Db::explain_sequence_error)?;
        if inserted.count != new.len() as u64 {
            return Err(sqlx::Error::Protocol(
                "a message was not stored; check the table for a trigger".to_owned(),
            ));
        }
        let keys = new.iter().filter_map(|one| one.ordering_key);
        let keys = BTreeSet::from_iter(keys.map(StoredKey::as_str));
        if !keys.is_empty() {
            let first = Db::first_rows(self, consumer, &keys).await?;
            // The search skips a row whose id is below that of a done one, so such a row would never run. It then
            // finds nothing for that key, or an earlier message with a higher id.
            let is_too_low = |id| first.iter().any(|row| row.id > id);
            if first.len() < keys.len() || inserted.last_id.is_some_and(is_too_low) {
                return Err(inbox_table_error(ID_TOO_LOW.to_owned(), None));
            }
            self.advance(&first, reached).await?;
        }
        Ok(known)
    }

    async fn insert(&mut self, new: &[NewMessage<'_>]) -> sqlx::Result<Inserted> {
        if new.iter().all(|one| one.retry.is_none()) {
            return Db::insert(self, new).await;
        }
        let mut inserted = Inserted {
            count: self.insert_retries(new).await?,
            last_id: None,
        };
        let untried = Vec::from_iter(new.iter().filter(|one| one.retry.is_none()).copied());
        if !untried.is_empty() {
            let Inserted { count, last_id } = Db::insert(self, &untried).await?;
            (inserted.count, inserted.last_id) = (inserted.count + count, last_id);
        }
        Ok(inserted)
    }

    /// Returns what storing the messages would find, and keeps their dead letters from being replayed meanwhile.
    ///
    /// A replay checks for other dead letters with its id under the order lock. One that was written later, on an older
    /// look, would block the replayed message. The claim would exclude a replay too, but must not follow that lock.
    pub(crate) async fn look_again(
        &mut self,
        consumer: &str,
        batch: &[WaitingMessage<'_>],
    ) -> sqlx::Result<Vec<StoreOutcome>> {
        self.lock_order(consumer).await?;
        self.known(consumer, batch).await
    }

    async fn known(
        &mut self,
        consumer: &str,
        batch: &[WaitingMessage<'_>],
    ) -> sqlx::Result<Vec<StoreOutcome>> {
        let ids: Vec<_> = batch
            .iter()
            .map(|one| one.key.message_id.encoded())
            .collect();
        let select = Db::find_copies(self.statements, consumer, &ids);
        let (mut claims, mut rows) = (HashMap::new(), HashMap::<_, Vec<_>>::new());
        let mut has_letters = false;
        // Not cached, because a plan made for empty tables would become slow as they grow.
        for row in select.uncached().all(self.conn).await? {
            let (id, message_type) = (row.text(0)?, row.optional_text(3)?);
            if row.flag(4)? {
                has_letters = true;
            } else if row.optional_bytes(1)?.is_none() {
                // A claim has no status, and only the hash of its payload.
                let claim = ExistingClaim {
                    payload_hash: row.optional_bytes(2)?,
                    message_type,
                    age: Duration::ZERO,
                };
                claims.insert(id, claim);
            } else {
                rows.entry(id).or_default().push(Found {
                    status: MessageStatus::read(&row)?,
                    payload: row.optional_payload(2)?,
                    message_type,
                    is_letter: false,
                });
            }
        }
        let keys = Vec::from_iter(batch.iter().map(|one| one.key));
        for (key, found) in keys.iter().zip(Db::find_other_claims(self, &keys).await?) {
            claims.extend(found.map(|claim| (key.message_id.encoded().to_owned(), claim)));
        }
        // A claim takes precedence. If a dead letter is replayed meanwhile, its new row makes the insert fail.
        let is_undecided = |one: &&WaitingMessage<'_>| {
            has_letters && !claims.contains_key(one.key.message_id.encoded())
        };
        for one in batch.iter().filter(is_undecided) {
            let letters = DeadLetterRows::<Db>::new(self.conn, self.statements);
            for (payload, message_type) in letters.blocking(one.key, one.content).await? {
                let id = one.key.message_id.encoded().to_owned();
                rows.entry(id).or_default().push(Found {
                    status: Some(Dead),
                    payload,
                    message_type,
                    is_letter: true,
                });
            }
        }
        let timed = keys.into_iter().find(ClaimKey::has_created_at);
        let watermark = watermark::<Db>(self.conn, self.statements, timed).await?;
        let known = |received: &WaitingMessage<'_>| {
            let WaitingMessage { key, content, .. } = *received;
            let id = key.message_id.encoded();
            let by_claim = claims
                .get(id)
                .map(|claim| (false, claim.difference(content)));
            let earlier = by_claim.or(rows.get(id).map(|found| {
                let differences = found.iter().map(|it| it.difference(content));
                (
                    found.iter().any(Found::is_dead),
                    differences.min().flatten(),
                )
            }));
            match earlier {
                // The dead letter of another message says nothing about this one.
                None | Some((true, Some(_))) if key.is_below(watermark) => StoreOutcome::Late,
                None => StoreOutcome::Stored,
                Some((false, None)) => StoreOutcome::Copy,
                Some((true, None)) => StoreOutcome::CopyOfDeadLetter,
                Some((false, Some(how))) => StoreOutcome::Taken(how),
                Some((true, Some(how))) => StoreOutcome::Blocked(how),
            }
        };
        Ok(batch.iter().map(known).collect())
    }
}
