//! Turns waiting messages into dead letters at an operator's request.
//!
//! This needs no claim. The row and the dead letter change in one transaction, so a copy always finds one of them.

use std::ops::RangeInclusive;

use super::batch::{MAX_ROWS, until_time_is_up};
use super::waiting::{WaitingDetails, query};
use crate::db::database::Storing;
use crate::db::driver::query::{Query, Row, one_by_one};
use crate::db::tables::dead_letters::DeadLetterRows;
use crate::db::tables::filter::Filter;
use crate::db::tables::stored::kind::RowKind;
use crate::db::tables::stored::rows::StoredRows;
use crate::db::values::content::Received;
use crate::db::values::dead_letter::{DeadLetter, DeadLetterReason, ExistingEntry};
use crate::db::values::failure_text::FailureText;
use crate::db::values::status::IS_WAITING;
use crate::db::values::status::MessageStatus::Dead;
use crate::db::values::unidentified::Unidentified;

const CANCELED: &str = "an operator dead-lettered the waiting message";

/// A waiting row whose dead letter has been written, and which must end in the same transaction.
pub(super) struct Lettered {
    id: i64,
    has_message_id: bool,
    ordering_key: Option<String>,
}

impl Lettered {
    fn new<Db: Storing>(message: &WaitingDetails, row: &Row<Db>) -> sqlx::Result<Self> {
        Ok(Self {
            id: message.entry.id.0,
            has_message_id: message.kind.unidentified().is_none(),
            ordering_key: row.optional_text("ordering_key")?,
        })
    }
}

impl<Db: Storing> StoredRows<'_, Db> {
    /// Dead-letters a message, and advances its ordering key. Returns `false` if the message is no longer waiting, in
    /// which case the transaction must be rolled back.
    pub(crate) async fn cancel(&mut self, message: &WaitingDetails) -> sqlx::Result<bool> {
        let (table, id, consumer) = (self.table, message.entry.id, &message.entry.consumer);
        self.write_letter(message, DeadLetterReason::Canceled, CANCELED)
            .await?;
        self.lock_order(consumer).await?;
        // Since it was read, the row may have ended and been reused for a rerun, or for another message with its id.
        let select = Query::<Db>::new(format!(
            "SELECT ordering_key, rerun FROM {table} WHERE id = $1 AND {IS_WAITING} AND payload = $2 {}",
            Db::FOR_UPDATE
        ));
        let select = select.integer(id).bytes(&message.envelope.payload);
        let Some(row) = select.uncached().optional(self.conn).await? else {
            return Ok(false);
        };
        if row.optional_text("rerun")?.as_deref() != message.kind.rerun() {
            return Ok(false);
        }
        self.end_rows(consumer, &[Lettered::new(message, &row)?])
            .await?;
        Ok(true)
    }

    /// Counts the matching waiting messages. Also returns their highest id.
    pub(crate) async fn count_waiting(&mut self, filter: &Filter) -> sqlx::Result<(u64, i64)> {
        let select = query::<Db>(self.tables, filter, |matches| {
            format!(
                "SELECT count(*), max(id) FROM {} WHERE {IS_WAITING}{matches}",
                self.table
            )
        });
        let row = select.one(self.conn).await?;
        Ok((row.integer(0)?, row.optional_integer(1)?.unwrap_or(0)))
    }

    /// Dead-letters a batch of those messages, from a range of ids. Returns their number, and the last id.
    pub(crate) async fn cancel_batch(
        &mut self,
        consumer: &str,
        filter: &Filter,
        ids: RangeInclusive<i64>,
    ) -> sqlx::Result<(u64, Option<i64>)> {
        self.lock_order(consumer).await?;
        let select = query::<Db>(self.tables, filter, |matches| {
            format!(
                "SELECT id, ordering_key FROM {} WHERE {IS_WAITING}{matches} AND id BETWEEN {} AND {} \
                 ORDER BY id LIMIT {MAX_ROWS} {}",
                self.table,
                ids.start(),
                ids.end(),
                Db::FOR_UPDATE,
            )
        });
        let rows = select.all(self.conn).await?;
        let mut written = Vec::new();
        for row in until_time_is_up(&rows) {
            written.push(
                self.write_locked(row, DeadLetterReason::Canceled, CANCELED)
                    .await?,
            );
        }
        self.end_rows(consumer, &written).await?;
        Ok((written.len() as u64, written.last().map(|row| row.id)))
    }

    /// Writes the dead letter of a waiting row that the transaction has locked. `row` has its `id` and `ordering_key`.
    pub(super) async fn write_locked(
        &mut self,
        row: &Row<Db>,
        reason: DeadLetterReason,
        why: &str,
    ) -> sqlx::Result<Lettered> {
        let message = self.read_waiting(row.integer("id")?).await?;
        let message = message.ok_or(sqlx::Error::RowNotFound)?;
        self.write_letter(&message, reason, why).await?;
        Lettered::new(&message, row)
    }

    /// Ends these rows, and advances their ordering keys. The transaction must hold the consumer's order lock.
    pub(super) async fn end_rows(&mut self, consumer: &str, rows: &[Lettered]) -> sqlx::Result<()> {
        let (table, now) = (self.table, Db::CURRENT_TIME);
        let end = |&Lettered {
                       id, has_message_id, ..
                   }: &Lettered| match has_message_id {
            true => format!(
                "UPDATE {table} SET status = {Dead}, not_before = NULL, next_attempt_at = {now}, claim_token = NULL \
                 WHERE id = {id}"
            ),
            false => format!("DELETE FROM {table} WHERE id = {id}"),
        };
        one_by_one::<Db>(self.conn, rows.iter().map(end).collect()).await?;
        let keys = Vec::from_iter(rows.iter().filter_map(|row| row.ordering_key.as_deref()));
        self.reorder(consumer, &keys).await
    }

    async fn write_letter(
        &mut self,
        message: &WaitingDetails,
        reason: DeadLetterReason,
        why: &str,
    ) -> sqlx::Result<()> {
        let entry = &message.entry;
        let received = Received {
            original: message.envelope.clone(),
            formatted: None,
            recorded_type: message.message_type.as_deref().map(Box::from),
            needs_transform: message.needs_transform,
            caused_by: message.caused_by.as_deref().map(Box::from),
        };
        let why = match message.steps.join("`, `") {
            names if names.is_empty() => why.to_owned(),
            names => format!("{why}; it had begun `{names}`, which may have taken effect"),
        };
        let text = match &entry.failure {
            Some(failure) => FailureText::new(format!("{why}; its last error was: {failure}")),
            None => FailureText::new(why),
        };
        let mut letter = DeadLetter::new(&message.source, received.content(), reason, &text);
        letter.waited_in = message.kind.unidentified();
        if let Some(replayed) = letter.waited_in.and_then(Unidentified::dead_letter)
            && self.letters().reopen(replayed).await?
        {
            return Ok(());
        }
        let names;
        match &message.kind {
            RowKind::Stored(identified) | RowKind::Parked(identified) => {
                letter.consumer = Some(&entry.consumer);
                letter.id = Some(identified.id());
                letter.tenant = entry.tenant.as_deref();
                letter.created_at = identified.created_at;
                letter.attempts = entry.attempts;
                letter.rerun = identified.rerun.as_deref();
            }
            RowKind::Unidentified(_) => letter.consumer = Some(&entry.consumer),
            RowKind::Unrouted(_, recipients) => {
                names = recipients.to_string();
                letter.recipients = Some(&names);
            }
        }
        self.letters().store(&letter, ExistingEntry::Reopen).await
    }

    fn letters(&mut self) -> DeadLetterRows<'_, Db> {
        DeadLetterRows::new(self.conn, self.statements)
    }
}
