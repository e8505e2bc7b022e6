//! Finds messages that have waited for too long. Each query follows the index of due messages, and locks nothing.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use serde::{Deserialize, Serialize};

use super::rows::StoredRows;
use crate::db::driver::dialect::{Dialect, list};
use crate::db::driver::query::Query;
use crate::db::values::status::IS_NOT_OVER;
use crate::db::values::status::MessageStatus::{Pending, Processing, Waiting};

/// The number of a consumer's delayed and scheduled messages to search, from each end of the index.
const SAMPLE: u32 = 1_000;

/// The row id of one of a consumer's messages for each kind of long wait.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct Stalled {
    pub(crate) consumer: String,
    /// No process has taken it.
    pub(crate) overdue: Option<i64>,
    /// Whether the consumer is running another message, or has recently finished one.
    pub(crate) is_advancing: bool,
    /// It failed or was postponed long ago, and is still delayed.
    pub(crate) delayed: Option<i64>,
    /// When the longest such delay began.
    pub(crate) delayed_since: Option<SystemTime>,
    /// It is not due for a long time, and the message behind it could run.
    pub(crate) blocking: Option<i64>,
    /// When the first message behind such a one was stored.
    pub(crate) blocking_since: Option<SystemTime>,
}

impl Stalled {
    /// How long a message may be due before it is overdue.
    pub(crate) const MAX_LAG: Duration = Duration::from_mins(5);

    /// How long a message may be delayed, or block its ordering key.
    pub(crate) const MAX_DELAY: Duration = Duration::from_hours(1);
}

impl<Db: Dialect> StoredRows<'_, Db> {
    /// Checks every consumer that has pending messages, even if its record was deleted.
    pub(in crate::db) async fn stalled(&mut self) -> sqlx::Result<Vec<Stalled>> {
        let (max_lag, max_delay) = (Stalled::MAX_LAG, Stalled::MAX_DELAY);
        let (table, now) = (self.table, Db::CURRENT_TIME);
        let ago = |time: Duration| Db::now_plus(&format!("(-{})", time.as_micros()));
        let pending = format!("FROM {table} WHERE status = {Pending} AND consumer_name");
        let samples = [(0, "ASC"), (0, "DESC"), (1, "ASC"), (1, "DESC")].map(|(is_retry, order)| {
            format!(
                "SELECT * FROM (SELECT id, ordering_key, not_before, next_attempt_at, \
                 COALESCE(delayed_since, stored_at) AS since {pending} = $1 AND is_retry = {is_retry} \
                 AND next_attempt_at > {now} ORDER BY next_attempt_at {order} LIMIT {SAMPLE}) AS sample"
            )
        });
        let overdue = list([0, 1], |is_retry| {
            format!(
                "(SELECT id {pending} = $1 AND is_retry = {is_retry} AND next_attempt_at < {} \
                 ORDER BY next_attempt_at LIMIT 1)",
                ago(max_lag)
            )
        });
        let is_unscheduled = format!("(not_before IS NULL OR not_before <= {now})");
        let select = format!(
            "WITH sampled AS ({samples}), heads AS (SELECT id, \
              (SELECT CASE WHEN {is_unscheduled} THEN stored_at END FROM {table} WHERE consumer_name = $1 \
               AND ordering_key = sampled.ordering_key AND {IS_NOT_OVER} AND status = {Waiting} \
               ORDER BY id LIMIT 1) AS since FROM sampled WHERE next_attempt_at > {delay_ahead}) \
             SELECT COALESCE({overdue}) AS overdue_id, COALESCE( \
              (SELECT id FROM {table} WHERE consumer_name = $1 AND done_at > {lag_ago} ORDER BY done_at LIMIT 1), \
              (SELECT id FROM {table} WHERE consumer_name = $1 AND status = {Processing} AND claimed_at > {lag_ago} \
               ORDER BY claimed_at LIMIT 1)) AS recent_id, \
             (SELECT min(id) FROM sampled WHERE since < {delay_ago} AND {is_unscheduled}) AS delayed_id, \
             (SELECT min(id) FROM heads WHERE since IS NOT NULL) AS blocking_id, \
             (SELECT {earliest} FROM heads) AS blocking_since, \
             (SELECT {earliest} FROM sampled WHERE since < {delay_ago} AND {is_unscheduled}) AS delayed_since",
            earliest = Db::epoch_microseconds("min(since)"),
            samples = samples.join(" UNION "),
            lag_ago = ago(max_lag),
            delay_ago = ago(max_delay),
            delay_ahead = Db::now_plus(&max_delay.as_micros().to_string()),
        );
        let next = format!("SELECT consumer_name {pending} > $1 ORDER BY consumer_name LIMIT 1");
        let mut all = Vec::<Stalled>::new();
        loop {
            let last = all.last().map_or("", |it| &it.consumer);
            let next = Query::<Db>::new(&*next).id(last).uncached();
            let Some(found) = next.optional(self.conn).await? else {
                return Ok(all);
            };
            let consumer = found.text(0)?;
            let query = Query::<Db>::new(&*select).id(&*consumer);
            let row = query.uncached().one(self.conn).await?;
            // A report cannot hold an earlier time.
            let time = |column| {
                row.optional_time(column)
                    .map(|it| it.map(|it| it.max(UNIX_EPOCH)))
            };
            all.push(Stalled {
                consumer,
                overdue: row.optional_integer("overdue_id")?,
                is_advancing: row.optional_integer("recent_id")?.is_some(),
                delayed: row.optional_integer("delayed_id")?,
                delayed_since: time("delayed_since")?,
                blocking: row.optional_integer("blocking_id")?,
                blocking_since: time("blocking_since")?,
            });
        }
    }
}
