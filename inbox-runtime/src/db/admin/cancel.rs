//! Turns waiting messages into dead letters at an operator's request.
//!
//! This needs no claim. The row and the dead letter change in one transaction, so a copy always finds one of them.

use std::ops::RangeInclusive;
use std::slice;

use super::batch::{MAX_ROWS, growing, until_time_is_up};
use super::waiting::{WaitingDetails, query};
use crate::db::database::Storing;
use crate::db::driver::chunks::by_size;
use crate::db::driver::dialect::has_id;
use crate::db::driver::query::{Query, Row, run};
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

/// The columns that [`StoredRows::write_locked`] needs.
pub(super) const LOCKED_COLUMNS: &str = "id, length(payload) + length(headers) AS bytes";

const CANCELED: &str = "an operator dead-lettered the waiting message";

/// A waiting row whose dead letter has been written, and which must end in the same transaction.
pub(super) struct Lettered {
    id: i64,
    has_message_id: bool,
    ordering_key: Option<String>,
}

impl Lettered {
    const fn new(message: &WaitingDetails, ordering_key: Option<String>) -> Self {
        Self {
            id: message.entry.id.0,
            has_message_id: message.kind.unidentified().is_none(),
            ordering_key,
        }
    }
}

impl<Db: Storing> StoredRows<'_, Db> {
    /// Dead-letters a message, and advances its ordering key. Returns `false` if the message is no longer waiting, in
    /// which case the transaction must be rolled back.
    pub(crate) async fn cancel(&mut self, message: &WaitingDetails) -> sqlx::Result<bool> {
        let (table, id, consumer) = (self.table, message.entry.id, &message.entry.consumer);
        self.write_letters(
            slice::from_ref(message),
            DeadLetterReason::Canceled,
            CANCELED,
        )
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
        self.end_rows(
            consumer,
            &[Lettered::new(message, row.optional_text("ordering_key")?)],
        )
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
                "SELECT {LOCKED_COLUMNS} FROM {} WHERE {IS_WAITING}{matches} AND id BETWEEN {} AND {} \
                 ORDER BY id LIMIT {MAX_ROWS} {}",
                self.table,
                ids.start(),
                ids.end(),
                Db::FOR_UPDATE,
            )
        });
        let rows = select.all(self.conn).await?;
        let written = self
            .write_locked(&rows, DeadLetterReason::Canceled, CANCELED)
            .await?;
        self.end_rows(consumer, &written).await?;
        Ok((written.len() as u64, written.last().map(|row| row.id)))
    }

    /// Writes the dead letters of the first waiting `rows`, as many as there is time for. The transaction has locked them.
    pub(super) async fn write_locked(
        &mut self,
        rows: &[Row<Db>],
        reason: DeadLetterReason,
        why: &str,
    ) -> sqlx::Result<Vec<Lettered>> {
        let read = |row: &Row<Db>| {
            Ok((
                row.integer::<i64>("id")?,
                row.optional_as("bytes")?.unwrap_or(0),
            ))
        };
        let rows = rows.iter().map(read).collect::<sqlx::Result<Vec<_>>>()?;
        let (runs, mut written) = (
            Vec::from_iter(growing(&rows).flat_map(|run| by_size(run, |row| row.1))),
            Vec::new(),
        );
        for run in until_time_is_up(&runs) {
            let ids = Vec::from_iter(run.iter().map(|row| row.0));
            let messages = self.read_all(&ids, IS_WAITING).await?;
            if messages.len() < ids.len() {
                return Err(sqlx::Error::RowNotFound);
            }
            let key =
                |it: &WaitingDetails| it.kind.ordering_key().map(|key| key.as_str().to_owned());
            let count = self.write_letters(&messages, reason, why).await?;
            written.extend(
                messages
                    .iter()
                    .take(count)
                    .map(|it| Lettered::new(it, key(it))),
            );
            if count < messages.len() {
                break;
            }
        }
        Ok(written)
    }

    /// Ends these rows, and advances their ordering keys. The transaction must hold the consumer's order lock.
    pub(super) async fn end_rows(&mut self, consumer: &str, rows: &[Lettered]) -> sqlx::Result<()> {
        let ids = |has_id: bool| {
            Vec::from_iter(
                rows.iter()
                    .filter(|it| it.has_message_id == has_id)
                    .map(|it| it.id),
            )
        };
        let (dead, deleted, now) = (ids(true), ids(false), Db::CURRENT_TIME);
        if !dead.is_empty() {
            let changes = format!(
                "status = {Dead}, not_before = NULL, next_attempt_at = {now}, claim_token = NULL"
            );
            self.update(&changes, &has_id(dead)).await?;
        }
        if !deleted.is_empty() {
            run::<Db>(self.conn, Db::delete_by_id(self.table, &deleted)).await?;
        }
        let keys = Vec::from_iter(rows.iter().filter_map(|row| row.ordering_key.as_deref()));
        self.reorder(consumer, &keys).await
    }

    /// Writes the dead letters of the first `messages`, as many as there is time for, and returns their number.
    async fn write_letters(
        &mut self,
        messages: &[WaitingDetails],
        reason: DeadLetterReason,
        why: &str,
    ) -> sqlx::Result<usize> {
        let parts = Vec::from_iter(messages.iter().map(|it| LetterParts::new(it, why)));
        let letters = Vec::from_iter(
            messages
                .iter()
                .zip(&parts)
                .map(|(it, parts)| parts.letter(it, reason)),
        );
        let first = self.letters().are_first(&letters).await?;
        let mut count = 0;
        let runs = Vec::from_iter(first.chunk_by(|one, next| *one && *next).map(<[_]>::len));
        for &length in until_time_is_up(&runs) {
            match &letters[count..count + length] {
                [letter] => self.write_letter(letter).await?,
                run => self.letters().store_first(run).await?,
            }
            count += length;
        }
        Ok(count)
    }

    async fn write_letter(&mut self, letter: &DeadLetter<'_>) -> sqlx::Result<()> {
        if let Some(replayed) = letter.waited_in.and_then(Unidentified::dead_letter)
            && self.letters().reopen(replayed).await?
        {
            return Ok(());
        }
        self.letters().store(letter, ExistingEntry::Reopen).await
    }

    fn letters(&mut self) -> DeadLetterRows<'_, Db> {
        DeadLetterRows::new(self.conn, self.statements)
    }
}

/// The values that the dead letter of a waiting message borrows.
struct LetterParts {
    received: Received,
    text: FailureText,
    recipients: Option<String>,
}

impl LetterParts {
    fn new(message: &WaitingDetails, why: &str) -> Self {
        let why = match message.steps.join("`, `") {
            names if names.is_empty() => why.to_owned(),
            names => format!("{why}; it had begun `{names}`, which may have taken effect"),
        };
        Self {
            received: Received {
                recorded_type: message.message_type.as_deref().map(Box::from),
                needs_transform: message.needs_transform,
                caused_by: message.caused_by.as_deref().map(Box::from),
                ..Received::new(message.envelope.clone())
            },
            text: match &message.entry.failure {
                Some(failure) => FailureText::new(format!("{why}; its last error was: {failure}")),
                None => FailureText::new(why),
            },
            recipients: match &message.kind {
                RowKind::Unrouted(_, recipients) => Some(recipients.to_string()),
                _ => None,
            },
        }
    }

    fn letter<'a>(
        &'a self,
        message: &'a WaitingDetails,
        reason: DeadLetterReason,
    ) -> DeadLetter<'a> {
        let entry = &message.entry;
        let mut letter =
            DeadLetter::new(&message.source, self.received.content(), reason, &self.text);
        letter.waited_in = message.kind.unidentified();
        letter.recipients = self.recipients.as_deref();
        letter.consumer = self.recipients.is_none().then_some(&entry.consumer);
        if let Some(identified) = message.kind.identified() {
            letter.id = Some(identified.id());
            letter.tenant = entry.tenant.as_deref();
            letter.created_at = identified.created_at;
            letter.attempts = entry.attempts;
            letter.rerun = identified.rerun.as_deref();
        }
        letter
    }
}
