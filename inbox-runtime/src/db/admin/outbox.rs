//! Operator actions on the outbox: list, retry, redirect and discard.

use std::time::SystemTime;

use inbox_core::__internal::InvalidDocument;
use inbox_core::Envelope;

use crate::db::driver::dialect::{Dialect, as_micros, has_id, only_if};
use crate::db::driver::query::{Query, Row, changed};
use crate::db::driver::time::microseconds;
use crate::db::tables::filter::Filter;
use crate::db::tables::outbox::plain;
use crate::db::tables::outbox::record::unsent;
use crate::db::tables::outbox::rows::{OutboxRows, OutboxState};
use crate::db::values::row_id::OutboxId;
use crate::db::values::status::OutboxStatus::{Dead, Scheduled, Waiting};
use crate::db::values::tenant::without_tenant;

/// An unsent outbox message, without its payload.
///
/// # Examples
///
/// ```
/// # use inbox_runtime::admin::{Filter, OutboxState};
/// # use inbox_runtime::admin::{Admin, AdminError};
/// # async fn example(admin: Admin<sqlx::Postgres>) -> Result<(), AdminError> {
/// let page = admin.outbox().list(OutboxState::Dead, &Filter::new()).await?;
/// for entry in page.entries {
///     println!("#{} to {}: {:?}", entry.id, entry.destination, entry.failure);
/// }
/// # Ok(())
/// # }
/// ```
#[derive(Debug, Clone, PartialEq, Eq, serde::Serialize)]
#[non_exhaustive]
pub struct OutboxEntry {
    /// The row id, which identifies the message in operator actions. Later messages have higher ids.
    pub id: OutboxId,
    /// The message id that it is published with.
    pub message_id: String,
    /// The message's tenant, if it has one.
    pub tenant: Option<String>,
    /// The destination, such as a topic or a queue.
    pub destination: String,
    /// Whether the destination is a [local source](crate::SourceConfig::local), rather than a place at the broker.
    pub is_local: bool,
    /// The ordering key whose later messages wait for this one.
    pub blocked_key: Option<String>,
    /// When the message was written. If a scheduled message has had to wait further, this is when its delay ended.
    #[serde(with = "crate::serde_time")]
    pub created_at: SystemTime,
    /// When a scheduled message is due, or when a failed one is tried again. `None` if it waits for no time.
    #[serde(with = "crate::serde_time")]
    pub next_attempt_at: Option<SystemTime>,
    /// The number of failed attempts.
    pub attempts: u32,
    /// The error from the last attempt.
    pub failure: Option<String>,
}

impl OutboxEntry {
    fn read<Db: Dialect>(row: &Row<Db>) -> sqlx::Result<Self> {
        let (blocked_key, tenant) = (
            row.optional_text("blocked_key")?,
            row.optional_text("tenant")?,
        );
        Ok(Self {
            id: OutboxId(row.integer("id")?),
            message_id: row.text("message_id")?,
            destination: row.text("destination")?,
            is_local: row.flag("is_local")?,
            blocked_key: blocked_key.map(|key| without_tenant(&key, tenant.as_deref())),
            tenant,
            // On SQLite, a plain row can have any text there, and an operator must be able to find that row.
            created_at: row
                .optional_time("created_at_micros")?
                .unwrap_or(SystemTime::UNIX_EPOCH),
            next_attempt_at: row.optional_time("next_attempt_at_micros")?,
            attempts: row.integer("attempts")?,
            failure: row.optional_failure("failure")?,
        })
    }
}

impl<Db: Dialect> OutboxRows<'_, Db> {
    /// Returns one page of the messages in a state, and the first of the next page if there is one.
    pub(crate) async fn list(
        &mut self,
        state: OutboxState,
        filter: &Filter,
    ) -> sqlx::Result<Vec<OutboxEntry>> {
        let (after, limit) = (filter.after.unwrap_or(0), filter.page_size() + 1);
        let mut conditions = format!("AND id > {after}{}", filter.period::<Db>("created_at"));
        if let Some(id) = filter.id {
            conditions += &format!(" AND id = {id}");
        }
        if let Some(time) = filter.as_of.map(microseconds) {
            // On SQLite, a plain row may have no valid time.
            let written = Db::epoch_microseconds("created_at");
            conditions += &format!(" AND COALESCE({written}, 0) <= {time}");
        }
        let [created, due] = ["created_at", "next_attempt_at"].map(as_micros::<Db>);
        let rows = filter.query::<Db>("tenant", |matches| {
            format!(
                "SELECT id, message_id, destination, is_local, blocked_key, {created}, {due}, attempts, failure, tenant \
                 FROM {} WHERE {} LIMIT {limit}",
                self.table,
                state.status().oldest_first(&format!("{conditions}{matches}")),
            )
        });
        rows.all(self.conn)
            .await?
            .iter()
            .map(OutboxEntry::read)
            .collect()
    }

    /// Returns the message in a row.
    pub(crate) async fn message(&mut self, id: i64) -> sqlx::Result<Option<Envelope>> {
        let select = format!(
            "SELECT headers, payload, message_id, ordering_key, message_type, {} FROM {} WHERE id = $1",
            as_micros::<Db>("created_at"),
            self.table
        );
        let select = Query::<Db>::new(select).integer(id).uncached();
        let Some(row) = select.optional(self.conn).await? else {
            return Ok(None);
        };
        let Some(document) = row.headers("headers")? else {
            return plain::envelope(&row, row.payload("payload")?).map(Some);
        };
        let envelope = Envelope::from_document(&document, row.payload("payload")?);
        let corrupt = |error: InvalidDocument| sqlx::Error::Decode(error.into());
        envelope.map(Some).map_err(corrupt)
    }

    /// Makes these rows due now if they are dead or scheduled. Returns the number of rows changed.
    pub(crate) async fn retry(&mut self, ids: &[i64]) -> sqlx::Result<usize> {
        let changes = format!(
            "status = CASE WHEN status = {Dead} THEN {Waiting} ELSE status END, next_attempt_at = {}",
            Db::CURRENT_TIME
        );
        let waits = &format!(
            "status = {Dead} OR (status IN ({Scheduled}, {Waiting}) AND next_attempt_at IS NOT NULL)"
        );
        let rows = only_if(
            &has_id(ids.iter().copied()),
            &format!("resent_at IS NULL AND ({waits})"),
        );
        let resent = self.retry_resends(ids).await?;
        Ok(resent + self.update(&changes, &rows).await?)
    }

    /// Changes the destination of the unsent rows among `ids`, and returns their number. Failed rows become due now.
    pub(crate) async fn redirect(&mut self, ids: &[i64], destination: &str) -> sqlx::Result<u64> {
        // Without the lock, a running round could record a failure from the old destination.
        self.lock().await?;
        self.retry_resends(ids).await?;
        let due = format!("status = {Waiting}, next_attempt_at = {}", Db::CURRENT_TIME);
        let failed =
            &format!("status = {Dead} OR (status = {Waiting} AND next_attempt_at IS NOT NULL)");
        let rows = only_if(
            &has_id(ids.iter().copied()),
            &format!("resent_at IS NULL AND ({failed})"),
        );
        self.update(&due, &rows).await?;
        let update = Query::<Db>::new(format!(
            "UPDATE {} SET destination = $1, failure = NULL, unroutable_since = NULL WHERE {}",
            self.table,
            unsent(ids.to_vec())
        ));
        update.text(destination).uncached().execute(self.conn).await
    }

    /// Deletes an unsent message and unblocks its ordering key. Returns `false` if there was no such message.
    pub(crate) async fn discard(&mut self, id: i64) -> sqlx::Result<bool> {
        self.lock().await?;
        if self.cancel_resends(&[id]).await? > 0 {
            return Ok(true);
        }
        let from = format!(
            "{} WHERE {} AND resent_at IS NULL",
            self.table,
            unsent(vec![id])
        );
        let select = Query::<Db>::new(format!("SELECT blocked_key FROM {from}")).uncached();
        let Some(row) = select.optional(self.conn).await? else {
            return Ok(false);
        };
        let key = row.optional_text(0)?;
        let deleted = changed::<Db>(self.conn, format!("DELETE FROM {from}")).await?;
        self.advance(key.as_deref().as_slice()).await?;
        Ok(deleted == 1)
    }
}
