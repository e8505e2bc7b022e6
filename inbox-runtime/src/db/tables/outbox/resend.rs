//! Sends sent messages again, after a broker or a receiver has lost them.
//!
//! - A resent row never gets a `blocked_key` or a `next_attempt_at`, so no new message or retry queues behind it.
//! - It has no `sent_at` until it is confirmed again, so the purge keeps it. It then gets its first one back, because
//!   repeated resends would otherwise keep it for longer than its receivers keep their claims.
//! - `resent_at` identifies the resend. It is part of the deduplication id, and an outcome is recorded only while it
//!   is unchanged, because an earlier confirmation may have come from the broker that was lost. When the resend ends,
//!   it becomes the time of the last sending.

use std::collections::BTreeMap;
use std::time::SystemTime;

use super::record::{PublishOutcome, unsent};
use super::rows::OutboxRows;
use crate::db::driver::dialect::{Dialect, has_id, only_if, time_literal};
use crate::db::driver::query::{Query, one_row};
use crate::db::tables::erase::IS_NOT_ERASED;
use crate::db::tables::filter::Filter;
use crate::db::values::status::OutboxStatus::{Dead, Resending, Sent};

/// The messages that a [resend](crate::admin::Outbox::resend) covers, and those that it cannot recover.
///
/// # Examples
///
/// ```
/// # use inbox_runtime::admin::Filter;
/// # use inbox_runtime::admin::{Admin, AdminError};
/// # async fn example(admin: Admin<sqlx::Postgres>) -> Result<(), AdminError> {
/// let report = admin.outbox().count_sent(&Filter::new()).await?;
/// println!("{} can be resent, {} were erased", report.messages, report.erased);
/// # Ok(())
/// # }
/// ```
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub struct ResendReport {
    /// The number of messages to send again.
    pub messages: u64,
    /// The number of selected messages that are left out because they were [erased](crate::admin::Admin::erase).
    pub erased: u64,
    /// The time up to which the purge has deleted sent messages, or `None` if it has not reached the period.
    ///
    /// The destinations and tenants of those messages are unknown.
    pub purged_before: Option<SystemTime>,
}

impl ResendReport {
    /// Returns a clause for each reason why messages are missing, to append to a sentence.
    pub(crate) fn omissions(&self) -> String {
        let mut text = String::new();
        if self.erased > 0 {
            text += &format!("; {} erased cannot be resent", self.erased);
        }
        if let Some(Ok(time)) = self.purged_before.map(jiff::Timestamp::try_from) {
            text += &format!("; messages sent before {time:.0} were already purged");
        }
        text
    }
}

impl<Db: Dialect> OutboxRows<'_, Db> {
    /// Counts the sent messages that match the filter.
    pub(crate) async fn count_sent(&mut self, filter: &Filter) -> sqlx::Result<ResendReport> {
        let select = filter.query::<Db>("tenant", |matches| {
            format!(
                "SELECT count(CASE WHEN {IS_NOT_ERASED} THEN 1 END) AS messages, \
                 count(CASE WHEN NOT ({IS_NOT_ERASED}) THEN 1 END) AS erased, \
                 (SELECT {watermark} FROM {relay} WHERE id = 1) AS purged_before FROM {table} WHERE {was_sent}{matches}",
                watermark = Db::epoch_microseconds("watermark"),
                relay = Db::table_names(self.statements).relay,
                table = self.table,
                was_sent = was_sent::<Db>(filter),
            )
        });
        let row = select.one(self.conn).await?;
        let reaches_period = |time: &SystemTime| filter.since.is_none_or(|since| since < *time);
        Ok(ResendReport {
            messages: row.integer("messages")?,
            erased: row.integer("erased")?,
            purged_before: row.optional_time("purged_before")?.filter(reaches_period),
        })
    }

    /// Waits until a running round has recorded its confirmations, and returns the highest id.
    pub(crate) async fn last_id_after_round(&mut self) -> sqlx::Result<i64> {
        self.lock().await?;
        let select = format!("SELECT max(id) FROM {}", self.table);
        let row = one_row::<Db>(self.conn, select).await?;
        Ok(row.optional_integer(0)?.unwrap_or(0))
    }

    /// Returns the next `limit` ids of sent messages that match the filter, up to `last`.
    pub(crate) async fn sent_ids(
        &mut self,
        filter: &Filter,
        after: i64,
        last: i64,
        limit: u32,
    ) -> sqlx::Result<Vec<i64>> {
        let (table, was_sent) = (self.table, was_sent::<Db>(filter));
        let select = filter.query::<Db>("tenant", |matches| {
            format!("SELECT id FROM {table} WHERE id > {after} AND id <= {last} AND {was_sent}{matches} ORDER BY id LIMIT {limit}")
        });
        let rows = select.all(self.conn).await?;
        rows.iter().map(|row| row.integer(0)).collect()
    }

    /// Starts a resend of these sent rows, unless they were erased. Returns the number of rows changed.
    pub(crate) async fn resend(&mut self, ids: &[i64]) -> sqlx::Result<usize> {
        // MySQL assigns from left to right, so `first_sent_at` would be NULL if `sent_at` were cleared before it.
        let changes = format!(
            "first_sent_at = COALESCE(first_sent_at, sent_at), sent_at = NULL, status = {Resending}, resent_at = {}, \
             attempts = 0, failure = NULL, unroutable_since = NULL",
            Db::CURRENT_TIME
        );
        let rows = format!("{} AND {IS_NOT_ERASED}", has_id(ids.iter().copied()));
        self.update(&changes, &rows).await
    }

    /// Continues the resends of the dead rows among `ids`, and returns their number.
    pub(in crate::db) async fn retry_resends(&mut self, ids: &[i64]) -> sqlx::Result<usize> {
        let ids = has_id(ids.iter().copied());
        let rows = only_if(&ids, &format!("status = {Dead} AND resent_at IS NOT NULL"));
        self.update(&format!("status = {Resending}"), &rows).await
    }

    /// Ends the resends among `ids`, and returns their number. The rows stay for a later resend.
    pub(crate) async fn cancel_resends(&mut self, ids: &[i64]) -> sqlx::Result<usize> {
        let rows = format!("{} AND resent_at IS NOT NULL", unsent(ids.to_vec()));
        self.update(&mark_sent::<Db>(), &rows).await
    }

    /// Writes the outcomes of resent messages, which [`record`](Self::record) leaves unchanged. Each follows its
    /// row's id and resend.
    pub(crate) async fn record_resends(
        &mut self,
        outcomes: &[(i64, i64, &PublishOutcome)],
    ) -> sqlx::Result<()> {
        let mut alike = BTreeMap::<_, Vec<_>>::new();
        for &(row, resend, outcome) in outcomes {
            alike.entry((resend, outcome)).or_default().push(row);
        }
        for ((resend, outcome), ids) in alike {
            let rows = format!(
                "{} AND {} = {resend}",
                unsent(ids),
                Db::epoch_microseconds("resent_at"),
            );
            let (status, failure, is_unroutable) = match outcome {
                PublishOutcome::Sent => {
                    self.update(&mark_sent::<Db>(), &rows).await?;
                    continue;
                }
                PublishOutcome::Postponed { .. } => continue,
                PublishOutcome::Retry {
                    failure,
                    is_unroutable,
                    ..
                } => (Resending, failure, *is_unroutable),
                PublishOutcome::Dead { failure, .. } => (Dead, failure, false),
            };
            let update = Query::<Db>::new(format!(
                "UPDATE {} SET status = {status}, attempts = attempts + 1, failure = $1, \
                 unroutable_since = CASE WHEN {is_unroutable} THEN COALESCE(unroutable_since, {}) END WHERE {rows}",
                self.table,
                Db::CURRENT_TIME,
            ));
            let update = update.failure(failure).uncached();
            update.execute(self.conn).await?;
        }
        Ok(())
    }
}

fn mark_sent<Db: Dialect>() -> String {
    format!(
        "status = {Sent}, sent_at = first_sent_at, resent_at = {}",
        Db::CURRENT_TIME
    )
}

/// Returns the condition that the time from a row's first sending to its last one overlaps the filter's period.
fn was_sent<Db: Dialect>(filter: &Filter) -> String {
    let mut condition = match filter.until.into_iter().chain(filter.as_of).min() {
        Some(until) => format!(
            "COALESCE(first_sent_at, sent_at) < {}",
            time_literal::<Db>(until)
        ),
        None => "COALESCE(first_sent_at, sent_at) IS NOT NULL".to_owned(),
    };
    // A later version may have given a sent row a status that forbids sending it again.
    condition += &format!(" AND COALESCE(status, '') IN ({Sent}, {Resending}, {Dead})");
    if let Some(since) = filter.since {
        let since = time_literal::<Db>(since);
        condition += &format!(" AND (sent_at IS NULL OR COALESCE(resent_at, sent_at) >= {since})");
    }
    condition
}
