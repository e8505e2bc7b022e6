//! Requeues processed messages, and records the position of each rerun so that it can be resumed.

use std::collections::BTreeMap;
use std::time::SystemTime;

use super::scan::{RowKey, Scan};
use crate::db::database::Storing;
use crate::db::driver::dialect::{as_micros, has_id, only_if};
use crate::db::driver::query::Query;
use crate::db::tables::erase::IS_NOT_ERASED;
use crate::db::tables::filter::Filter;
use crate::db::tables::stored::rows::StoredRows;
use crate::db::values::failure_text::FailureText;
use crate::db::values::status::MessageStatus::{Done, Pending, Waiting};

/// The id and the reason of a rerun. Neither may be blank.
///
/// # Examples
///
/// ```
/// use inbox_runtime::admin::RerunRequest;
///
/// let request = RerunRequest::new("ticket-4711", "the VAT was wrong");
/// ```
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub struct RerunRequest<'a> {
    /// An id of your choice, such as a ticket number, of at most 255 bytes. No message is rerun twice under one id.
    pub id: &'a str,
    /// The reason for the rerun, of at most 4,000 bytes.
    pub reason: &'a str,
}

impl<'a> RerunRequest<'a> {
    /// Creates a request.
    #[must_use]
    pub const fn new(id: &'a str, reason: &'a str) -> Self {
        Self { id, reason }
    }
}

/// The progress of a rerun, from its row in `inbox_audit`.
///
/// # Examples
///
/// ```
/// # fn example(record: inbox_runtime::admin::RerunRecord) {
/// if record.finished_at.is_none() {
///     println!("rerun {} has queued {} messages so far", record.id, record.messages);
/// }
/// # }
/// ```
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct RerunRecord {
    /// The rerun's id.
    pub id: String,
    /// The operator who started the rerun.
    pub by: String,
    /// The reason that the operator gave.
    pub reason: String,
    /// The filter's conditions as JSON. Times are microseconds since 1970.
    pub filter: String,
    /// The number of messages queued so far.
    pub messages: u64,
    /// When the rerun started.
    pub started_at: SystemTime,
    /// When the last message was queued, or `None` if the rerun is still running or was interrupted.
    pub finished_at: Option<SystemTime>,
    last_row: i64,
}

impl Scan<'_> {
    /// Excludes the rows that a rerun has already queued, and those that were not done when it started.
    pub(crate) fn continue_rerun(&mut self, record: &RerunRecord) {
        self.after = record.last_row;
        self.end_by(record.started_at);
        if record.finished_at.is_some() {
            self.through = record.last_row;
        }
    }
}

impl<Db: Storing> StoredRows<'_, Db> {
    pub(crate) async fn rerun_record(&mut self, id: &str) -> sqlx::Result<Option<RerunRecord>> {
        let select = format!(
            "SELECT actor, rerun_reason, rerun_filter, rerun_messages, rerun_position, {}, {} \
             FROM {} WHERE audit_id = $1 AND rerun_filter IS NOT NULL",
            as_micros::<Db>("started_at"),
            as_micros::<Db>("finished_at"),
            self.tables.audit,
        );
        let Some(row) = Query::<Db>::new(select).id(id).optional(self.conn).await? else {
            return Ok(None);
        };
        Ok(Some(RerunRecord {
            id: id.to_owned(),
            by: row.text("actor")?,
            reason: row.text("rerun_reason")?,
            filter: row.text("rerun_filter")?,
            messages: row.integer("rerun_messages")?,
            last_row: row.integer("rerun_position")?,
            started_at: row.time("started_at_micros")?,
            finished_at: row.optional_time("finished_at_micros")?,
        }))
    }

    /// Locks the record with the request's id, and creates it if it is missing. Returns `None` if the id belongs to the
    /// audit entry of another action.
    pub(crate) async fn lock_rerun(
        &mut self,
        request: RerunRequest<'_>,
        by: &str,
        filter: &Filter,
    ) -> sqlx::Result<Option<RerunRecord>> {
        let (audit, now) = (&self.tables.audit, Db::CURRENT_TIME);
        let or_lock = Db::on_conflict(
            audit,
            "audit_id",
            &[("rerun_messages", "excluded.rerun_messages")],
            "FALSE",
        );
        let upsert = format!(
            "INSERT INTO {audit} \
                 (audit_id, actor, action, rerun_reason, rerun_filter, rerun_messages, rerun_position, started_at) \
             VALUES ($1, $2, $3, $4, $5, 0, 0, {now}) {or_lock}"
        );
        let RerunRequest { id, reason } = request;
        let action = FailureText::new(format!(
            "rerun {} of processed messages, because {reason} ({filter})",
            serde_json::json!(id)
        ));
        Query::<Db>::new(upsert)
            .id(id)
            .text(by)
            .text(action.as_str())
            .text(reason)
            .text(filter.rerun_key().as_str())
            .execute(self.conn)
            .await?;
        self.rerun_record(id).await
    }

    /// Adds a batch to a locked record. An empty batch finishes the rerun.
    pub(crate) async fn advance_rerun(
        &mut self,
        record: &RerunRecord,
        batch: &[RowKey],
    ) -> sqlx::Result<RerunRecord> {
        let (id, messages) = (&*record.id, record.messages + batch.len() as u64);
        let changes = match batch.last() {
            Some(last) => format!("rerun_messages = {messages}, rerun_position = {}", last.id),
            None => format!(
                "result = '{messages} queued', finished_at = {}",
                Db::CURRENT_TIME
            ),
        };
        let audit = &self.tables.audit;
        let update =
            Query::<Db>::new(format!("UPDATE {audit} SET {changes} WHERE audit_id = $1")).id(id);
        // If a trigger discarded the update, the same batch would be queued forever.
        let is_written = update.uncached().execute(self.conn).await? > 0;
        self.rerun_record(id)
            .await?
            .filter(|_| is_written)
            .ok_or(sqlx::Error::RowNotFound)
    }

    /// Requeues done rows as a rerun, each under its ordering key. Returns `false` if one is no longer done or was
    /// erased, in which case the transaction must be rolled back.
    pub(crate) async fn requeue_done(
        &mut self,
        batch: &[RowKey],
        rerun_id: &str,
    ) -> sqlx::Result<bool> {
        // Sorted, so that two reruns take the locks in the same order.
        let mut keys_by_consumer = BTreeMap::<_, Vec<_>>::new();
        for row in batch {
            if let Some(key) = row.ordering_key.as_deref() {
                keys_by_consumer.entry(&row.consumer).or_default().push(key);
            }
        }
        for consumer in keys_by_consumer.keys() {
            self.lock_order(consumer).await?;
        }
        let changes = format!(
            "status = CASE WHEN ordering_key IS NULL THEN {Pending} ELSE {Waiting} END, \
             is_stored = 1, received_at = COALESCE(received_at, stored_at), \
             stored_at = {now}, next_attempt_at = {now}, claimed_at = NULL, done_at = NULL, lost_leases = 0, \
             delayed_since = NULL, requested_until = NULL, last_error = NULL, is_retry = 1, rerun = $1",
            now = Db::CURRENT_TIME
        );
        let done = only_if(
            &has_id(batch.iter().map(|row| row.id)),
            &format!("status = {Done} AND {IS_NOT_ERASED}"),
        );
        // Outgoing ids are derived from this name, so its prefix must never change.
        let rerun = format!("replay:{rerun_id}");
        let update = Query::<Db>::new(format!("UPDATE {} SET {changes} WHERE {done}", self.table));
        let update = update.text(rerun.as_str()).uncached();
        if update.execute(self.conn).await? != batch.len() as u64 {
            return Ok(false);
        }
        for (consumer, keys) in keys_by_consumer {
            self.reorder(consumer, &keys).await?;
        }
        Ok(true)
    }
}
