//! Lists and reads the messages that are waiting, and ends their delays.

use std::time::SystemTime;

use inbox_core::Envelope;

use super::scan::RECEIVED;
use crate::db::driver::dialect::{Dialect, as_micros, count_up_to, has_id, only_if};
use crate::db::driver::query::{Query, Row};
use crate::db::driver::table_names::TableNames;
use crate::db::driver::time::microseconds;
use crate::db::tables::claim::{ClaimKey, KEY_COLUMNS};
use crate::db::tables::filter::Filter;
use crate::db::tables::steps::begun_steps;
use crate::db::tables::stored::Subscriptions;
use crate::db::tables::stored::heads::{is_blocked, select_retrying};
use crate::db::tables::stored::kind::RowKind;
use crate::db::tables::stored::rows::StoredRows;
use crate::db::values::content::Received;
use crate::db::values::row_id::WaitingId;
use crate::db::values::status::MessageStatus::{Pending, Waiting};
use crate::db::values::status::{IS_NOT_OVER, IS_OPEN, IS_WAITING};
use crate::db::values::tenant::{id_and_tenant, without_tenant};
use crate::db::values::waiting_state::WaitingState;

/// How many delays one transaction ends.
const BATCH_SIZE: usize = 1000;

/// The number of retries that a list searches for heads to put first. A dashboard repeats the list at every refresh.
const SORTED_RETRIES: u64 = 10_000;

/// A message that is due, or is waiting for a retry, a scheduled time or an earlier message.
///
/// # Examples
///
/// ```
/// # use inbox_runtime::admin::{Filter, WaitingEntry};
/// # fn example(entry: WaitingEntry) {
/// println!("{:?} has failed {} times", entry.message_id, entry.attempts);
/// let only_this_message = Filter::new().id(entry.id);
/// # }
/// ```
#[derive(Debug, Clone, PartialEq, Eq, serde::Serialize)]
#[non_exhaustive]
pub struct WaitingEntry {
    /// The row id, for [`Filter::id`].
    pub id: WaitingId,
    /// The reason why the message is waiting.
    pub state: WaitingState,
    /// The consumer.
    pub consumer: String,
    /// The message id, or `None` if the message has yet to be identified.
    pub message_id: Option<String>,
    /// The message's tenant, if it has one.
    pub tenant: Option<String>,
    /// The ordering key, whose later messages wait for this one.
    pub ordering_key: Option<String>,
    /// The number of failed attempts.
    pub attempts: u32,
    /// When the message is due.
    #[serde(with = "crate::serde_time")]
    pub next_attempt_at: SystemTime,
    /// The last error, even if it cost no attempt, or the reason why the handler postponed the message.
    pub failure: Option<String>,
}

/// Returns the SQL expression for the [name](WaitingState::as_str) of a waiting row's state.
pub(in crate::db) fn waiting_state<Db: Dialect>(tables: &TableNames) -> String {
    let is_blocked = is_blocked::<Db>(tables);
    format!(
        "CASE WHEN status = {Waiting} THEN CASE WHEN {is_blocked} THEN 'blocked' ELSE 'queued' END \
         WHEN next_attempt_at <= {now} THEN 'due' WHEN not_before > {now} THEN 'scheduled' ELSE 'delayed' END",
        now = Db::CURRENT_TIME,
    )
}

/// A waiting message with its payload and headers.
///
/// # Examples
///
/// ```
/// # fn example(message: inbox_runtime::admin::WaitingDetails) {
/// println!("{} bytes from {}", message.envelope.payload.len(), message.source);
/// # }
/// ```
#[derive(Debug, Clone, serde::Serialize)]
#[non_exhaustive]
pub struct WaitingDetails {
    /// The message's ids and state.
    #[serde(flatten)]
    pub entry: WaitingEntry,
    /// The source that delivered the message.
    pub source: String,
    /// The message type.
    #[serde(rename = "type")]
    pub message_type: Option<String>,
    /// The names of its [steps](crate::Steps) that have begun. Even one that has no result may have had its effect.
    pub steps: Vec<String>,
    /// The message as it was delivered, before any transform. If its headers were corrupted, it has only the payload.
    #[serde(skip)]
    pub envelope: Envelope,
    #[serde(skip)]
    pub(super) needs_transform: bool,
    #[serde(skip)]
    pub(super) kind: RowKind,
    #[serde(skip)]
    pub(super) caused_by: Option<String>,
}

impl WaitingDetails {
    fn key(&self) -> Option<ClaimKey<'_>> {
        Some(ClaimKey::new(
            &self.entry.consumer,
            self.kind.identified()?.id(),
        ))
    }
}

impl Subscriptions {
    /// Returns `true` if the process may lease this message.
    pub(crate) fn matches(&self, message: &WaitingDetails) -> bool {
        let source = &message.source;
        let takes = |name: &String| self.types.contains(&(source.clone(), name.clone()));
        let has_handler =
            self.sources.contains(source) || message.message_type.as_ref().is_some_and(takes);
        self.consumer == message.entry.consumer
            && match message.kind {
                RowKind::Stored(_) | RowKind::Parked(_) => has_handler,
                RowKind::Unidentified(_) => has_handler && self.identifies.contains(source),
                RowKind::Unrouted(..) => self.identifies.contains(source),
            }
    }
}

/// Builds a query. `sql` gets the filter's conditions, each preceded by ` AND `.
pub(super) fn query<'f, Db: Dialect>(
    tables: &TableNames,
    filter: &'f Filter,
    sql: impl FnOnce(&str) -> String,
) -> Query<'f, Db> {
    let mut conditions = filter.period::<Db>(RECEIVED);
    if let Some(id) = filter.id {
        conditions += &format!(" AND id = {id}");
    }
    if let Some(time) = filter.as_of.map(microseconds) {
        let [received, failed] = [RECEIVED, "first_failed_at"].map(Db::epoch_microseconds);
        conditions += &format!(
            " AND {received} <= {time} AND (message_id IS NULL OR ({KEY_COLUMNS}) NOT IN ( \
                 SELECT {KEY_COLUMNS} FROM {} WHERE {failed} > {time}))",
            tables.attempts
        );
    }
    if let Some(state) = filter.waiting_state {
        let found = waiting_state::<Db>(tables);
        conditions += &format!(" AND {found} = '{}'", state.as_str());
    }
    filter.query(Db::TENANT_OF_ID, |matches| {
        sql(&format!("{matches}{conditions}"))
    })
}

/// Returns the condition that a row's delay may be ended. Only a filter for one row overrides `not_before`.
fn is_delayed<Db: Dialect>(filter: &Filter) -> String {
    let now = Db::CURRENT_TIME;
    let is_delayed = format!("status = {Pending} AND next_attempt_at > {now}");
    match filter.id {
        Some(_) => is_delayed,
        None => format!("{is_delayed} AND (not_before IS NULL OR not_before <= {now})"),
    }
}

/// Reads a row of [`StoredRows::select_entries`].
fn entry<Db: Dialect>(row: &Row<Db>) -> sqlx::Result<WaitingEntry> {
    let (message_id, tenant) = row
        .optional_text("message_id")?
        .as_deref()
        .map(id_and_tenant)
        .unzip();
    let tenant = tenant.flatten();
    let ordering_key = row.optional_text("ordering_key")?;
    Ok(WaitingEntry {
        id: WaitingId(row.integer("id")?),
        state: WaitingState::parse(&row.text("state")?),
        consumer: row.text("consumer_name")?,
        message_id,
        ordering_key: ordering_key.map(|key| without_tenant(&key, tenant.as_deref())),
        tenant,
        attempts: row.optional_as("attempts")?.unwrap_or(0),
        // On SQLite, a value that is no time counts as due.
        next_attempt_at: row
            .optional_time("next_attempt_at_micros")?
            .unwrap_or(SystemTime::UNIX_EPOCH),
        failure: row
            .optional_failure("last_failure")?
            .filter(|failure| !failure.is_empty()),
    })
}

impl<Db: Dialect> StoredRows<'_, Db> {
    /// Lists the heads that block their keys, then the other messages in the order of the due index, and then those
    /// that are behind another message. Those positions change all the time, so a list with `after` goes by id.
    pub(crate) async fn waiting(&mut self, filter: &Filter) -> sqlx::Result<Vec<WaitingEntry>> {
        let (tables, size) = (self.tables, filter.page_size());
        let select = self.select_entries("id, message_id, ordering_key");
        if let Some(after) = filter.after {
            let page = query::<Db>(tables, filter, |matches| {
                format!(
                    "{select} WHERE {IS_WAITING}{matches} AND id > {after} ORDER BY id LIMIT {size}"
                )
            });
            return page.all(self.conn).await?.iter().map(entry).collect();
        }
        let heads = query::<Db>(tables, filter, |matches| {
            format!(
                "{} ORDER BY since LIMIT {size}",
                select_retrying::<Db>(tables, matches, SORTED_RETRIES)
            )
        });
        let heads = heads.all(self.conn).await?;
        let heads: sqlx::Result<Vec<_>> = heads.iter().map(|row| row.integer("id")).collect();
        // No row has the id 0. The negation of an empty list would match nothing.
        let heads = has_id(heads?.into_iter().chain([0]));
        let mut entries = Vec::new();
        // The last two queries repeat the condition and the order of an index.
        for (status, order) in [
            (
                &format!("{heads} AND status = {Pending}"),
                "failed.first_failed_at",
            ),
            (
                &format!("status = {Pending} AND NOT ({heads})"),
                "is_retry, next_attempt_at",
            ),
            (
                &format!("ordering_key IS NOT NULL AND {IS_NOT_OVER} AND status = {Waiting}"),
                "ordering_key, status",
            ),
        ] {
            let limit = (size as usize).saturating_sub(entries.len());
            let select = query::<Db>(tables, filter, |matches| {
                format!(
                    "{select} WHERE {status}{matches} ORDER BY consumer_name, {order}, id LIMIT {limit}"
                )
            });
            for row in select.all(self.conn).await? {
                entries.push(entry(&row)?);
            }
        }
        Ok(entries)
    }

    /// Returns the message in a row, if it is waiting.
    pub(crate) async fn read_waiting(&mut self, id: i64) -> sqlx::Result<Option<WaitingDetails>> {
        self.read_if(id, IS_WAITING).await
    }

    /// Like [`read_waiting`](Self::read_waiting), also for a leased row, whose state and due time mean nothing.
    pub(crate) async fn read_unfinished(
        &mut self,
        id: i64,
    ) -> sqlx::Result<Option<WaitingDetails>> {
        self.read_if(id, IS_OPEN).await
    }

    async fn read_if(&mut self, id: i64, condition: &str) -> sqlx::Result<Option<WaitingDetails>> {
        Ok(self.read_all(&[id], condition).await?.pop())
    }

    /// Returns the messages in those of these rows that meet `condition`, sorted by their rows' ids.
    pub(super) async fn read_all(
        &mut self,
        ids: &[i64],
        condition: &str,
    ) -> sqlx::Result<Vec<WaitingDetails>> {
        let columns = format!(
            "{}, headers, payload, source, message_type, caused_by",
            RowKind::columns::<Db>()
        );
        let rows = only_if(&has_id(ids.iter().copied()), condition);
        let select = Query::<Db>::new(format!("{} WHERE {rows}", self.select_entries(&columns)));
        let mut messages = Vec::new();
        for row in select.uncached().all(self.conn).await? {
            let (received, _) = Received::read(row.headers("headers")?, row.payload("payload")?);
            messages.push(WaitingDetails {
                steps: Vec::new(),
                entry: entry(&row)?,
                source: row.text("source")?,
                message_type: row.optional_text("message_type")?,
                envelope: received.original,
                needs_transform: received.needs_transform,
                kind: RowKind::read(&row)?,
                caused_by: row.optional_text("caused_by")?,
            });
        }
        messages.sort_unstable_by_key(|it| it.entry.id.0);
        let keys = Vec::from_iter(messages.iter().filter_map(WaitingDetails::key));
        let mut begun = begun_steps::<Db>(self.conn, self.statements, &keys)
            .await?
            .into_iter();
        for message in messages.iter_mut().filter(|it| it.key().is_some()) {
            message.steps = begun.next().unwrap_or_default();
        }
        Ok(messages)
    }

    /// Returns a SELECT of entries, without WHERE. `columns` must include `id`, `message_id` and `ordering_key`.
    fn select_entries(&self, columns: &str) -> String {
        // Callers add conditions such as `status = ..`. The subquery lists its columns, so that those stay unambiguous
        // if the attempts table gets a `status` too.
        format!(
            "SELECT {columns}, consumer_name, failed.attempts, {due}, \
             COALESCE(waiting.last_error, failed.last_failure) AS last_failure, {state} AS state \
             FROM {messages} AS waiting LEFT JOIN ( \
                 SELECT {KEY_COLUMNS}, attempts, first_failed_at, last_failure FROM {attempts} \
             ) AS failed USING ({KEY_COLUMNS})",
            due = as_micros::<Db>("next_attempt_at"),
            state = waiting_state::<Db>(self.tables),
            messages = self.table,
            attempts = self.tables.attempts,
        )
    }

    /// Counts the rows that [`end_delays`](Self::end_delays) would change.
    pub(crate) async fn count_delayed(&mut self, filter: &Filter) -> sqlx::Result<u64> {
        let select = query::<Db>(self.tables, filter, |matches| {
            let rows = format!("{} WHERE {}{matches}", self.table, is_delayed::<Db>(filter));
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
        let select = query::<Db>(self.tables, filter, |matches| {
            format!(
                "SELECT id FROM {} WHERE {}{matches} AND id > {after} ORDER BY id LIMIT {BATCH_SIZE}",
                self.table,
                is_delayed::<Db>(filter),
            )
        });
        let rows = select.all(self.conn).await?;
        let ids: Vec<i64> = rows
            .iter()
            .map(|row| row.integer(0))
            .collect::<Result<_, _>>()?;
        let (last, now) = (ids.last().copied(), Db::CURRENT_TIME);
        // The message's age counts from these times, so one that was scheduled for next week is not a week old.
        let due = format!(
            "next_attempt_at = {now}, not_before = CASE WHEN not_before > {now} THEN {now} ELSE not_before END, \
             requested_until = CASE WHEN requested_until > {now} THEN {now} ELSE requested_until END"
        );
        let rows = only_if(&has_id(ids), &is_delayed::<Db>(filter));
        Ok((self.update(&due, &rows).await?, last))
    }
}
