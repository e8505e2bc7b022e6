//! Lists the blocked ordering keys, and reads why their heads have failed.

use std::collections::BTreeMap;

use inbox_core::__internal::StoredId;

use super::scan::RECEIVED;
use crate::db::database::Storing;
use crate::db::driver::dialect::has_id;
use crate::db::driver::query::{Query, all_rows};
use crate::db::tables::claim::ClaimKey;
use crate::db::tables::filter::Filter;
use crate::db::tables::stored::heads::{MAX_RETRIES, select_retrying};
use crate::db::tables::stored::rows::StoredRows;
use crate::db::values::dead_letter::DeadLetterEntry;
use crate::db::values::letter_status::IS_OPEN_LETTER;
use crate::db::values::row_id::WaitingId;
use crate::db::values::status::IS_NOT_OVER;
use crate::db::values::status::MessageStatus::{Stopped, Waiting};
use crate::db::values::tenant::{id_and_tenant, without_tenant};

/// An ordering key whose first message is a dead letter, or keeps others waiting while it is retried.
///
/// # Examples
///
/// ```
/// # use inbox_runtime::admin::{BlockedKey, Page};
/// # fn example(page: Page<BlockedKey>) {
/// for key in page.entries {
///     println!("{} blocks {} messages of {}", key.message_id, key.blocked_messages, key.ordering_key);
/// }
/// # }
/// ```
#[derive(Debug, Clone, PartialEq, Eq, serde::Serialize)]
#[non_exhaustive]
pub struct BlockedKey {
    /// The row id of the *head*, which is the stored message that blocks the key.
    pub head: WaitingId,
    /// Whether the head will be retried automatically. Otherwise it is dead, and waits for an operator.
    pub is_retrying: bool,
    /// The consumer.
    pub consumer: String,
    /// The tenant that the key belongs to, if any.
    pub tenant: Option<String>,
    /// The ordering key. A key with a NUL or more than 255 bytes is replaced by `sha256:` and its hash.
    pub ordering_key: String,
    /// The message id of the head.
    pub message_id: String,
    /// The head's last error, unless it is no longer recorded.
    pub failure: Option<String>,
    /// The head's dead letter, or `None` if the head is retrying, or its dead letter was deleted or closed manually.
    pub dead_letter: Option<DeadLetterEntry>,
    /// How many messages wait behind the head, counted up to [`MAX_COUNT`](Self::MAX_COUNT).
    pub blocked_messages: u64,
}

impl BlockedKey {
    /// The number at which counting stops. A `waiting` of this value means at least that many.
    pub const MAX_COUNT: u64 = 10_000;
}

impl<Db: Storing> StoredRows<'_, Db> {
    /// Returns one page of blocked ordering keys, and the first of the next page if there is one.
    pub(crate) async fn blocked(&mut self, filter: &Filter) -> sqlx::Result<Vec<BlockedKey>> {
        let (after, limit) = (filter.after.unwrap_or(0), filter.page_size() + 1);
        let (tables, period) = (self.tables, filter.period::<Db>(RECEIVED));
        let select = filter.query::<Db>(Db::TENANT_OF_ID, |matches| {
            let conditions = format!("{matches}{period}");
            format!(
                "SELECT * FROM (SELECT id, consumer_name, message_id, ordering_key, 0 AS is_retrying FROM {} \
                     WHERE status = {Stopped}{conditions} AND id > {after} ORDER BY id LIMIT {limit}) AS dead \
                 UNION ALL SELECT id, head_consumer, head_message, head_key, 1 FROM ({}) AS retrying \
                     WHERE id > {after} \
                 ORDER BY id LIMIT {limit}",
                self.table,
                select_retrying::<Db>(tables, &conditions, MAX_RETRIES),
            )
        });
        let mut keys = Vec::new();
        for row in select.all(self.conn).await? {
            let (consumer, stored_id, ordering_key) = (
                row.text("consumer_name")?,
                row.text("message_id")?,
                row.text("ordering_key")?,
            );
            let key = ClaimKey::new(&consumer, StoredId::from_encoded(&stored_id));
            let (message_id, tenant) = id_and_tenant(&stored_id);
            keys.push(BlockedKey {
                head: WaitingId(row.integer("id")?),
                is_retrying: row.flag("is_retrying")?,
                failure: None,
                dead_letter: self.open_letter(key).await?,
                blocked_messages: self.count_blocked(&consumer, &ordering_key).await?,
                consumer,
                ordering_key: without_tenant(&ordering_key, tenant.as_deref()),
                tenant,
                message_id,
            });
        }
        let heads = Vec::from_iter(keys.iter().map(|key| key.head.0));
        let mut failures = self.failures(&heads).await?;
        for key in &mut keys {
            key.failure = failures.remove(&key.head.0);
        }
        Ok(keys)
    }

    /// Returns the last error of each of these rows that has one.
    pub(crate) async fn failures(&mut self, ids: &[i64]) -> sqlx::Result<BTreeMap<i64, String>> {
        let mut failures = BTreeMap::new();
        if ids.is_empty() {
            return Ok(failures);
        }
        let tables = self.tables;
        let is_own = "message_id = failing.message_id AND consumer_name = failing.consumer_name";
        let select = format!(
            "SELECT id, CASE WHEN status = {Stopped} \
                 THEN (SELECT max(failure) FROM {} WHERE {is_own} AND {IS_OPEN_LETTER}) \
                 ELSE COALESCE(last_error, (SELECT last_failure FROM {} WHERE {is_own})) END AS failure \
             FROM {} AS failing WHERE {}",
            tables.dead_letters,
            tables.attempts,
            self.table,
            has_id(ids.iter().copied()),
        );
        for row in all_rows::<Db>(self.conn, select).await? {
            failures.insert(
                row.integer("id")?,
                row.optional_failure("failure")?.unwrap_or_default(),
            );
        }
        failures.retain(|_, failure| !failure.is_empty());
        Ok(failures)
    }

    async fn count_blocked(&mut self, consumer: &str, ordering_key: &str) -> sqlx::Result<u64> {
        let select = Query::<Db>::new(format!(
            "SELECT count(*) FROM (SELECT 1 FROM {} WHERE consumer_name = $1 AND ordering_key = $2 \
             AND {IS_NOT_OVER} AND status = {Waiting} LIMIT {}) AS behind",
            self.table,
            BlockedKey::MAX_COUNT
        ));
        select
            .id(consumer)
            .id(ordering_key)
            .one(self.conn)
            .await?
            .integer(0)
    }
}
