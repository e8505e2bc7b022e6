//! Parks a message of an inline handler until its next attempt.

use std::time::Duration;

use super::key::{PARKED_IN_ORDER, StoredKey};
use super::rows::StoredRows;
use crate::db::database::Storing;
use crate::db::tables::claim::{BY_KEY, ClaimKey};
use crate::db::values::content::{Content, Difference};
use crate::db::values::failure_text::FailureText;
use crate::db::values::status::MessageStatus::{Dead, Done, Pending, Stopped, Waiting};
use crate::db::values::user_data::ContentColumns;

/// The time until a row's next attempt.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Delay {
    pub(crate) time: Duration,
    /// Whether the handler asked for it, with `postpone` or `retry_after`.
    pub(crate) is_requested: bool,
}

/// A message to store or park.
#[derive(Debug, Clone, Copy)]
pub(crate) struct WaitingMessage<'a> {
    pub(crate) key: ClaimKey<'a>,
    pub(crate) source: &'a str,
    pub(crate) content: Content<'a>,
}

impl<'a> WaitingMessage<'a> {
    pub(in crate::db) fn columns(&self) -> ContentColumns<'a> {
        self.content.columns(self.source)
    }
}

impl<Db: Storing> StoredRows<'_, Db> {
    /// Parks a message that was received `age` ago, behind the rows of its `ordering_key`. The transaction must have
    /// its claim, and have found no unfinished row with its id.
    pub(crate) async fn park(
        &mut self,
        message: &WaitingMessage<'_>,
        ordering_key: Option<&StoredKey>,
        age: Duration,
        delay: Delay,
        error: Option<&FailureText>,
    ) -> sqlx::Result<()> {
        if ordering_key.is_some() {
            self.lock_order(message.key.consumer).await?;
        }
        self.upsert_parked(message.key, &message.columns(), error, delay, age)
            .await?;
        let Some(ordering_key) = ordering_key.map(StoredKey::as_str) else {
            return Ok(());
        };
        // Storing needs no claim, so another process may have stored a copy meanwhile. That row has its key already.
        let update = message.key.query::<Db>(format!(
            "UPDATE {} SET ordering_key = $3, is_stored = {PARKED_IN_ORDER}, status = {Waiting} \
             WHERE {BY_KEY} AND status = {Pending} AND is_retry = 1",
            self.table
        ));
        update
            .id(ordering_key)
            .uncached()
            .execute(self.conn)
            .await?;
        self.reorder(message.key.consumer, &[ordering_key]).await
    }

    /// Writes a pending row, or replaces one that has ended. Returns `true` if the server counts a row as affected.
    pub(in crate::db) async fn upsert_parked(
        &mut self,
        key: ClaimKey<'_>,
        columns: &ContentColumns<'_>,
        error: Option<&FailureText>,
        delay: Delay,
        age: Duration,
    ) -> sqlx::Result<bool> {
        let upsert = key
            .query::<Db>(Db::sql(self.statements).park.text())
            .content(columns)
            .time(key.created_at)
            .failure(error)
            .integer(delay.time.as_micros())
            .integer(age.as_micros())
            .integer(delay.is_requested);
        let written = upsert.execute(self.conn).await;
        Ok(written.map_err(Db::explain_sequence_error)? > 0)
    }

    /// Compares a message with the unfinished row that has its key. Returns `None` if there is no such row.
    pub(crate) async fn difference_from_unfinished(
        &mut self,
        key: ClaimKey<'_>,
        content: Content<'_>,
    ) -> sqlx::Result<Option<Option<Difference>>> {
        let select = format!(
            "SELECT payload, message_type FROM {} WHERE {BY_KEY} AND status NOT IN ({Done}, {Dead}, {Stopped})",
            self.table
        );
        let row = key.query::<Db>(select).optional(self.conn).await?;
        row.map(|row| content.difference_from_row(&row)).transpose()
    }
}
