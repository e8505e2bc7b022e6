//! What operators see of the rate limits: who waits for them, and their holds.

use std::cmp::Reverse;
use std::time::SystemTime;

use serde::{Deserialize, Serialize};

use super::rows::{LimitRows, now, read_permits};
use crate::db::driver::dialect::Dialect;
use crate::db::driver::query::{all_rows, one_row};
use crate::db::driver::time::from_micros;
use crate::db::tables::stored::heads::followers;

/// How many holds the status lists.
const MAX_HOLDS: u32 = 100;

/// A rate limit that a consumer's messages are waiting for.
///
/// # Examples
///
/// ```
/// # use inbox_runtime::admin::{Admin, AdminError};
/// # async fn example<Db: inbox_runtime::InboxDatabase>(admin: Admin<Db>) -> Result<(), AdminError> {
/// for limited in admin.status().await?.rate_limits {
///     println!("{} messages of {} wait for {}", limited.messages, limited.consumer, limited.name);
/// }
/// # Ok(()) }
/// ```
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct RateLimitWait {
    /// The name of the [limit](crate::InboxBuilder::rate_limit).
    pub name: String,
    /// The name of the consumer.
    pub consumer: String,
    /// The consumer's messages whose turn is more than a few seconds away, and those behind them with the same ordering
    /// key. It covers all keys of the limit.
    pub messages: u64,
}

/// A wait that a service has asked for through [`throttled`](crate::HandlerError::throttled).
///
/// # Examples
///
/// ```
/// # use inbox_runtime::admin::{Admin, AdminError};
/// # async fn example<Db: inbox_runtime::InboxDatabase>(admin: Admin<Db>) -> Result<(), AdminError> {
/// for hold in admin.status().await?.holds {
///     println!("{} makes no calls until {:?}", hold.name, hold.until);
/// }
/// # Ok(()) }
/// ```
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct RateLimitHold {
    /// The name of the [limit](crate::InboxBuilder::rate_limit).
    pub name: String,
    /// The [key](crate::handler::LimitedSteps::key) that is held, or `None` for the steps without one.
    pub key: Option<String>,
    /// When it began. A hold that follows another within ten seconds continues it.
    #[serde(with = "crate::serde_time")]
    pub since: SystemTime,
    /// When it ends.
    #[serde(with = "crate::serde_time")]
    pub until: SystemTime,
}

impl<Db: Dialect> LimitRows<'_, Db> {
    /// Returns who waits for which limit, the most messages first. Counts stop at `max`.
    pub(in crate::db) async fn waits(&mut self, max: u64) -> sqlx::Result<Vec<RateLimitWait>> {
        let select = format!(
            "SELECT DISTINCT limit_name FROM {} WHERE turn_after IS NOT NULL",
            self.table
        );
        let mut waits = Vec::new();
        for row in all_rows::<Db>(self.conn, select).await? {
            let name = row.text(0)?;
            for consumer in self.queued_consumers(&name).await? {
                let select = self.select_waiting(&name, &consumer, max);
                let messages = max.min(one_row::<Db>(self.conn, select).await?.integer(0)?);
                let name = name.clone();
                waits.extend((messages > 0).then_some(RateLimitWait {
                    name,
                    consumer,
                    messages,
                }));
            }
        }
        waits.sort_by_key(|it| Reverse(it.messages));
        Ok(waits)
    }

    /// Counts the queued rows that are not due yet, and the rows behind them. No other backlog has those.
    fn select_waiting(&self, limit: &str, consumer: &str, max: u64) -> String {
        let consumer = Db::text_literal(consumer);
        format!(
            "WITH heads AS (SELECT {key} AS head_key FROM {waits} AS wait WHERE limit_name = {limit} \
                 AND consumer_name = {consumer} AND due_at > {now} AND {row} IS NOT NULL LIMIT {max}), \
             behind AS (SELECT next_attempt_at FROM heads AS head CROSS JOIN {followers} LIMIT {max}) \
             SELECT count(*) + (SELECT count(*) FROM behind) FROM heads",
            key = self.of_queued_message("ordering_key"),
            row = self.of_queued_message("id"),
            waits = self.tables.limit_waits,
            limit = Db::text_literal(limit),
            followers = followers::<Db>(self.tables, &consumer, max),
            now = now::<Db>(),
        )
    }

    /// Returns the holds that end last.
    pub(in crate::db) async fn holds(&mut self) -> sqlx::Result<Vec<RateLimitHold>> {
        let select = format!(
            "SELECT limit_name, state, written_at, {now} AS now_micros FROM {} WHERE held_until > {now} \
             ORDER BY held_until DESC LIMIT {MAX_HOLDS}",
            self.table,
            now = now::<Db>(),
        );
        let mut holds = Vec::new();
        for row in all_rows::<Db>(self.conn, select).await? {
            let now: i64 = row.integer("now_micros")?;
            let permits = read_permits(&row, now)?;
            if let Some(times) = permits.hold() {
                let [since, until] = times.map(|at| from_micros(now.saturating_add(at)));
                let (name, key) = (row.text("limit_name")?, permits.key);
                holds.push(RateLimitHold {
                    name,
                    key,
                    since,
                    until,
                });
            }
        }
        Ok(holds)
    }
}
