//! Parks a message of an inline handler until its next attempt.

use std::time::Duration;

use super::key::{BLOCKING_IN_ORDER, PARKED_IN_ORDER, StoredKey};
use super::rows::StoredRows;
use crate::db::database::Storing;
use crate::db::driver::query::Query;
use crate::db::tables::claim::{BY_KEY, ClaimKey};
use crate::db::values::content::{Content, Difference};
use crate::db::values::failure_text::FailureText;
use crate::db::values::status::MessageStatus::{self, Dead, Done, Stopped};
use crate::db::values::user_data::ContentColumns;

/// The time until a row's next attempt.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Delay {
    pub(crate) time: Duration,
    /// Whether the handler asked for it, with `postpone` or `retry_after`.
    pub(crate) is_requested: bool,
}

/// How a message that has been tried waits in its row.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct ParkedRetry<'a> {
    pub(crate) delay: Delay,
    /// How long ago it began to wait.
    pub(crate) age: Duration,
    pub(crate) error: Option<&'a FailureText>,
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
    /// Parks a message that has no ordering key. The transaction must have its claim, and have found no unfinished row
    /// with its id.
    pub(crate) async fn park(
        &mut self,
        message: &WaitingMessage<'_>,
        retry: ParkedRetry<'_>,
    ) -> sqlx::Result<()> {
        let ParkedRetry { delay, age, error } = retry;
        let columns = message.columns();
        self.upsert_parked(message.key, &columns, error, delay, age)
            .await
            .map(drop)
    }

    /// Gives an inline dead letter its place in its ordering key, as a `Dead` or `Stopped` row.
    pub(crate) async fn end_in_order(
        &mut self,
        message: &WaitingMessage<'_>,
        ordering_key: &StoredKey,
        status: MessageStatus,
    ) -> sqlx::Result<()> {
        // Storing needs no claim, so another process may have stored a message with this id. That one has the place.
        if self
            .difference_from_unfinished(message.key, message.content)
            .await?
            .is_some()
        {
            return Ok(());
        }
        self.park(message, ParkedRetry::default()).await?;
        let kind = if status == Stopped {
            BLOCKING_IN_ORDER
        } else {
            PARKED_IN_ORDER
        };
        // An update through the unique key would lock the gap before it on MySQL, for as long as a hook runs.
        let select = format!("SELECT id FROM {} WHERE {BY_KEY}", self.table);
        let row = message
            .key
            .query::<Db>(select)
            .uncached()
            .one(self.conn)
            .await?;
        let update = Query::<Db>::new(format!(
            "UPDATE {} SET ordering_key = $1, is_stored = {kind}, status = {status} WHERE id = {}",
            self.table,
            row.integer::<i64>(0)?
        ));
        update
            .id(ordering_key.as_str())
            .uncached()
            .execute(self.conn)
            .await
            .map(drop)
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
        let row = key
            .query::<Db>(select)
            .uncached()
            .optional(self.conn)
            .await?;
        row.map(|row| content.difference_from_row(&row)).transpose()
    }
}
