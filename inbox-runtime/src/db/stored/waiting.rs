//! Lists the messages that are waiting for their next attempt, and ends their delays.

use std::time::SystemTime;

use super::rows::{BATCH_SIZE, StoredRows};
use crate::db::claim::KEY_COLUMNS;
use crate::db::dialect::{Dialect, count_up_to, has_id};
use crate::db::driver::Query;
use crate::db::filter::Filter;
use crate::db::tenant::{id_and_tenant, without_tenant};
use crate::db::time::moment;

/// A message that is due, or is waiting for a retry or a scheduled time.
///
/// # Examples
///
/// ```
/// # use inbox_runtime::admin::{Filter, WaitingEntry};
/// # fn example(entry: WaitingEntry) {
/// println!("{} has failed {} times", entry.message_id, entry.attempts);
/// let only_this_message = Filter::new().id(entry.id);
/// # }
/// ```
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct WaitingEntry {
    /// The row id, for [`Filter::id`].
    pub id: i64,
    /// The consumer. Empty if the message will be routed again.
    pub consumer: String,
    /// The message id.
    pub message_id: String,
    /// The message's tenant, if it has one.
    pub tenant: Option<String>,
    /// The ordering key, whose later messages wait for this one.
    pub ordering_key: Option<String>,
    /// The number of failed attempts.
    pub attempts: u32,
    /// When the message is due.
    pub next_attempt_at: SystemTime,
    /// The error from the last attempt.
    pub failure: Option<String>,
}

/// Builds a query. `sql` gets the filter's conditions, each preceded by ` AND `.
fn query<Db: Dialect>(filter: &Filter, sql: impl FnOnce(&str) -> String) -> Query<'_, Db> {
    filter.query(Db::TENANT_OF_ID, |matches| match filter.id {
        Some(id) => sql(&format!("{matches} AND id = {id}")),
        None => sql(matches),
    })
}

/// Returns the condition that a row's delay may be ended. A message's own `not_before` time is never overridden.
fn is_delayed<Db: Dialect>() -> String {
    let now = Db::CURRENT_TIME;
    format!(
        "status = 'pending' AND next_attempt_at > {now} AND (not_before IS NULL OR not_before <= {now})"
    )
}

impl<Db: Dialect> StoredRows<'_, Db> {
    /// Lists the waiting messages by consumer and then by due time.
    pub(crate) async fn waiting(&mut self, filter: &Filter) -> sqlx::Result<Vec<WaitingEntry>> {
        let select = query::<Db>(filter, |matches| {
            format!(
                "SELECT id, consumer_name, message_id, ordering_key, attempts, {due}, last_failure \
             FROM {messages} AS waiting LEFT JOIN {attempts} AS failed USING ({KEY_COLUMNS}) \
             WHERE status = 'pending'{matches} ORDER BY consumer_name, next_attempt_at, id LIMIT {limit}",
                due = Db::epoch_microseconds("next_attempt_at"),
                messages = self.table,
                attempts = Db::table_names(self.statements).attempts,
                limit = filter.page_size(),
            )
        });
        let mut entries = Vec::new();
        for row in select.all(self.conn).await? {
            let (message_id, tenant) = id_and_tenant(&row.text(2)?);
            entries.push(WaitingEntry {
                id: row.integer(0)?,
                consumer: row.text(1)?,
                message_id,
                ordering_key: row
                    .optional_text(3)?
                    .map(|key| without_tenant(&key, tenant.as_deref())),
                tenant,
                attempts: row.integer(4)?,
                next_attempt_at: moment(row.integer(5)?),
                failure: row.optional_text(6)?.filter(|failure| !failure.is_empty()),
            });
        }
        Ok(entries)
    }

    /// Counts the rows that [`end_delays`](Self::end_delays) would change.
    pub(crate) async fn count_delayed(&mut self, filter: &Filter) -> sqlx::Result<u64> {
        let select = query::<Db>(filter, |matches| {
            let rows = format!("{} WHERE {}{matches}", self.table, is_delayed::<Db>());
            format!("SELECT {}", count_up_to(u32::MAX.into(), &rows))
        });
        select.one(self.conn).await?.integer(0)
    }

    /// Makes up to 1,000 delayed rows after the id `after` due now. Returns their number and the last id.
    pub(crate) async fn end_delays(
        &mut self,
        filter: &Filter,
        after: i64,
    ) -> sqlx::Result<(usize, Option<i64>)> {
        let select = query::<Db>(filter, |matches| {
            format!(
                "SELECT id FROM {} WHERE {}{matches} AND id > {after} ORDER BY id LIMIT {BATCH_SIZE}",
                self.table,
                is_delayed::<Db>(),
            )
        });
        let rows = select.all(self.conn).await?;
        let ids: Vec<i64> = rows
            .iter()
            .map(|row| row.integer(0))
            .collect::<Result<_, _>>()?;
        let (last, due) = (
            ids.last().copied(),
            format!("next_attempt_at = {}", Db::CURRENT_TIME),
        );
        let rows = format!("{} AND {}", has_id(ids), is_delayed::<Db>());
        Ok((self.update(&due, &rows).await?, last))
    }
}
