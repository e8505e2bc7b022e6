//! The rows that a relay writes for a local destination.
//!
//! They are unrouted and unidentified, because the relay may have none of the consumers' formats and id rules.
//!
//! The publisher's key is their ordering key, or two processes could identify and store them out of order. A finished
//! row is deleted and leaves no reminder, so **the transaction that deletes it must advance its key.**

use super::lease::Lease;
use super::message::StoredKey;
use super::rows::StoredRows;
#[cfg(feature = "admin")]
use super::waiting::StoredMessage;
use crate::db::database::Storing;
use crate::db::driver::dialect::has_id;
use crate::db::driver::query::run;
use crate::db::tables::outbox::OutboxMessage;
use crate::db::tables::position::Position;
use crate::db::values::content::Content;
use crate::db::values::unidentified::{Origin, Recipients};

/// The number of rows per statement. Each row searches lists of this length.
const ROWS_PER_INSERT: usize = 256;

impl<Db: Storing> StoredRows<'_, Db> {
    /// Copies outbox messages for each of `recipients`, in order.
    ///
    /// After the inner error, nothing was written and the transaction can continue.
    pub(crate) async fn deliver_local(
        &mut self,
        messages: &[&OutboxMessage],
        recipients: &Recipients,
    ) -> sqlx::Result<sqlx::Result<()>> {
        run::<Db>(self.conn, "SAVEPOINT undelivered").await?;
        let origin = Origin::local();
        for consumer in recipients.iter() {
            for messages in messages.chunks(ROWS_PER_INSERT) {
                let copying = self.copy_from_outbox(messages, origin, consumer, recipients);
                if let Err(error) = copying.await {
                    return match run::<Db>(self.conn, "ROLLBACK TO SAVEPOINT undelivered").await {
                        Ok(()) => Ok(Err(error)),
                        Err(_) => Err(error),
                    };
                }
            }
        }
        Ok(Ok(()))
    }

    async fn copy_from_outbox(
        &mut self,
        messages: &[&OutboxMessage],
        origin: Origin,
        consumer: &str,
        recipients: &Recipients,
    ) -> sqlx::Result<()> {
        // Each message has two parameters, after the four that all share.
        let [key, message_type] = [5, 6].map(|first| {
            let cases = messages.iter().zip((first..).step_by(2));
            let cases = cases.map(|(message, n)| format!("WHEN {} THEN ${n} ", message.row));
            format!("CASE id {}END", String::from_iter(cases))
        });
        let values = Vec::from_iter(messages.iter().map(|message| {
            let content = message.envelope.as_ref().ok().map(Content::from);
            (key_of(message), content.and_then(Content::message_type))
        }));
        let insert = origin.query::<Db>(format!(
            "INSERT INTO {table} (origin, origin_id, consumer_name, recipients, source, headers, payload, \
                 ordering_key, message_type, status, is_retry, stored_at, received_at, next_attempt_at) \
             SELECT $1, $2 + id, $3, $4, destination, headers, payload, {key}, {message_type}, \
                 CASE WHEN ordering_key IS NULL THEN 'pending' ELSE 'waiting' END, 0, {now}, {now}, {now} \
             FROM {outbox} WHERE {rows} ORDER BY id",
            table = self.table,
            outbox = Db::table_names(self.statements).outbox,
            rows = has_id(messages.iter().map(|message| message.row)),
            now = Db::CURRENT_TIME,
        ));
        let (recipients, mut keys) = (recipients.to_string(), Vec::new());
        let mut insert = insert.id(consumer).text(&*recipients);
        for (key, message_type) in &values {
            let key = key.as_ref().map(StoredKey::as_str);
            keys.extend(key);
            insert = insert.id(key).text(message_type.as_deref());
        }
        if !keys.is_empty() {
            self.lock_order(consumer).await?;
        }
        let inserted = insert.execute(self.conn).await;
        if inserted.map_err(Db::explain_sequence_error)? != messages.len() as u64 {
            return Err(sqlx::Error::Protocol(
                "a message was not stored; check the table for a trigger".to_owned(),
            ));
        }
        if !keys.is_empty() {
            self.advance(consumer, &keys, Position::START).await?;
        }
        Ok(())
    }

    /// Deletes finished rows and advances their keys. Returns the rows that are left because they were locked.
    pub(crate) async fn remove_heads(
        &mut self,
        consumer: &str,
        heads: &[(Lease, StoredKey)],
        reached: Position,
    ) -> sqlx::Result<Vec<i64>> {
        let leases = Vec::from_iter(heads.iter().map(|(lease, _)| *lease));
        let keys = Vec::from_iter(heads.iter().map(|(_, key)| key.as_str()));
        self.lock_order(consumer).await?;
        self.remove(&leases).await?;
        if !self.advance(consumer, &keys, reached).await? {
            self.reorder(consumer, &keys).await?;
        }
        self.still_held(&leases).await
    }
}

#[cfg(feature = "admin")]
impl StoredMessage {
    /// Returns `true` if a relay wrote this row.
    pub(crate) fn is_local(&self) -> bool {
        matches!(&self.unidentified, Some(row) if matches!(row.origin, Origin::Local(_)))
    }
}

/// The prefix keeps these rows from waiting behind the stored messages that they turn into.
fn key_of(message: &OutboxMessage) -> Option<StoredKey> {
    let (destination, key) = (&message.destination, message.key.as_ref()?);
    Some(StoredKey::new(&format!("outbox:{destination}:{key}")))
}
