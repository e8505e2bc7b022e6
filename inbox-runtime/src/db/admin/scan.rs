//! Scans the processed messages that match a filter, in bounded batches.

use std::time::SystemTime;

use crate::db::driver::dialect::{Dialect, count_up_to};
use crate::db::driver::query::{Query, Row};
use crate::db::driver::time::microseconds;
use crate::db::tables::erase::IS_NOT_ERASED;
use crate::db::tables::filter::Filter;
use crate::db::tables::stored::key::PARKED_IN_ORDER;
use crate::db::tables::stored::rows::StoredRows;
use crate::db::values::status::MessageStatus::Done;
use crate::db::values::tenant::id_and_tenant;

/// How many ids one statement of a scan covers, so that no plan can make it read the whole table.
const WINDOW: i64 = 10_000;

/// The columns that identify a row.
const KEY: &str = "id, consumer_name, message_id, ordering_key";

/// The time of receipt. A row that started as a parked message or a dead letter has no `received_at`.
pub(super) const RECEIVED: &str = "COALESCE(received_at, stored_at)";

/// A cursor over the matching messages, in the order of receipt.
#[derive(Debug, Clone)]
pub(crate) struct Scan<'a> {
    filter: &'a Filter,
    pub(super) ended_by: Option<SystemTime>,
    /// The last row that was already visited.
    pub(super) after: i64,
    /// The last row that may be selected.
    pub(super) through: i64,
}

impl<'a> Scan<'a> {
    pub(crate) const fn new(filter: &'a Filter) -> Self {
        Self {
            filter,
            ended_by: filter.as_of,
            after: 0,
            through: i64::MAX,
        }
    }

    /// Excludes messages that ended after this time.
    pub(super) fn end_by(&mut self, time: SystemTime) {
        self.ended_by = Some(self.ended_by.map_or(time, |before| before.min(time)));
    }

    /// Selects `columns` of the remaining rows. `rest` is the SQL that follows the conditions.
    fn query<Db: Dialect>(&self, columns: &str, table: &str, rest: &str) -> Query<'a, Db> {
        let (filter, after, through) = (self.filter, self.after, self.through);
        // An inline handler has rows only for the few messages that had to wait.
        let mut conditions = format!(
            "status = {Done} AND is_stored < {PARKED_IN_ORDER} AND {IS_NOT_ERASED} \
             AND id > {after} AND id <= {through}"
        );
        conditions += &filter.period::<Db>(RECEIVED);
        // `next_attempt_at` is set together with the status. A row with an ordering key gets `done_at` only when its
        // key advances, so a rerun would miss a message that has just been processed.
        let ended = Db::epoch_microseconds("next_attempt_at");
        if let Some(time) = self.ended_by {
            conditions += &format!(" AND {ended} <= {}", microseconds(time));
        }
        filter.query(Db::TENANT_OF_ID, |matches| {
            format!("SELECT {columns} FROM {table} WHERE {conditions}{matches} {rest}")
        })
    }
}

/// The identifiers of a stored message.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct RowKey {
    pub(super) id: i64,
    pub(crate) consumer: String,
    pub(super) ordering_key: Option<String>,
}

impl RowKey {
    fn read<Db: Dialect>(row: &Row<Db>) -> sqlx::Result<Self> {
        Ok(Self {
            id: row.integer("id")?,
            consumer: row.text("consumer_name")?,
            ordering_key: row.optional_text("ordering_key")?,
        })
    }
}

/// A processed message that stored mode retains, without its payload.
///
/// # Examples
///
/// ```
/// # fn example(entry: inbox_runtime::admin::ProcessedEntry) {
/// println!("{} processed {}", entry.consumer, entry.message_id);
/// # }
/// ```
#[derive(Debug, Clone, PartialEq, Eq, serde::Serialize)]
#[non_exhaustive]
pub struct ProcessedEntry {
    /// The consumer that processed the message.
    pub consumer: String,
    /// The message id.
    pub message_id: String,
    /// The message's tenant, if it has one.
    pub tenant: Option<String>,
    /// The message type.
    #[serde(rename = "type")]
    pub message_type: Option<String>,
    /// When the message was received, by the database's clock.
    #[serde(with = "crate::serde_time")]
    pub received_at: SystemTime,
}

/// These methods take no locks.
impl<Db: Dialect> StoredRows<'_, Db> {
    /// Counts a consumer's matching claims whose messages are not retained, up to `max`.
    pub(crate) async fn count_not_retained(
        &mut self,
        filter: &Filter,
        consumer: &str,
        max: u64,
    ) -> sqlx::Result<u64> {
        let mut conditions = format!(
            "consumer_name = {}{}",
            Db::text_literal(consumer),
            filter.period::<Db>("received_at")
        );
        if let Some(time) = filter.as_of {
            conditions += &format!(
                " AND {} <= {}",
                Db::epoch_microseconds("received_at"),
                microseconds(time)
            );
        }
        let partitioned = Db::HAS_PARTITIONS.then_some(&self.tables.partitioned);
        let mut count = 0_u64;
        for claims in [&self.tables.processed].into_iter().chain(partitioned) {
            let select = filter.query::<Db>(Db::TENANT_OF_ID, |matches| {
                let rows = format!(
                    "{claims} AS claim WHERE {conditions}{matches} AND (SELECT 1 FROM {} AS kept \
                     WHERE kept.message_id = claim.message_id AND kept.consumer_name = claim.consumer_name \
                     AND is_stored < {PARKED_IN_ORDER} AND {IS_NOT_ERASED}) IS NULL",
                    self.table
                );
                format!("SELECT {}", count_up_to(max, &rows))
            });
            count += select.uncached().one(self.conn).await?.integer::<u64>(0)?;
        }
        Ok(count.min(max))
    }

    /// Counts the rows of a scan, and makes the last of them its end, so that new messages do not prolong it.
    pub(crate) async fn measure(&mut self, scan: &mut Scan<'_>) -> sqlx::Result<u64> {
        let row = scan
            .query::<Db>("count(*) AS row_count, max(id) AS last_id", self.table, "")
            .one(self.conn)
            .await?;
        scan.through = row.optional_as("last_id")?.unwrap_or(0);
        row.integer("row_count")
    }

    /// Returns the last rows of a scan, newest first.
    pub(crate) async fn latest(
        &mut self,
        scan: &Scan<'_>,
        limit: u32,
    ) -> sqlx::Result<Vec<ProcessedEntry>> {
        let columns = format!(
            "{KEY}, message_type, {} AS received_micros",
            Db::epoch_microseconds(RECEIVED)
        );
        let select = scan.query::<Db>(
            &columns,
            self.table,
            &format!("ORDER BY id DESC LIMIT {limit}"),
        );
        let read = |row: &Row<Db>| {
            let (message_id, tenant) = id_and_tenant(&row.text("message_id")?);
            Ok(ProcessedEntry {
                consumer: row.text("consumer_name")?,
                message_id,
                tenant,
                message_type: row.optional_text("message_type")?,
                received_at: row.time("received_micros")?,
            })
        };
        select.all(self.conn).await?.iter().map(read).collect()
    }

    /// Returns the next rows of a scan. The result is empty only at the end.
    pub(crate) async fn next_rows(
        &mut self,
        scan: &Scan<'_>,
        limit: usize,
    ) -> sqlx::Result<Vec<RowKey>> {
        let (mut after, through) = (scan.after, scan.through);
        let in_order = format!("ORDER BY id LIMIT {limit}");
        loop {
            let first = self
                .ids(&format!(
                    "id > {after} AND id <= {through} ORDER BY id LIMIT 1"
                ))
                .await?;
            let Some(first) = first.first() else {
                return Ok(Vec::new());
            };
            let window = Scan {
                after,
                through: through.min(first.saturating_add(WINDOW)),
                ..*scan
            };
            let rows = window
                .query::<Db>(KEY, self.table, &in_order)
                .all(self.conn)
                .await?;
            if !rows.is_empty() {
                return rows.iter().map(RowKey::read).collect();
            }
            after = window.through;
        }
    }
}
