//! The rate limits, as reports that never expire. The times in a limit's report count from its `written_at`.

use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::time::{Duration, SystemTime};

use inbox_core::HandlerError;
use serde::{Deserialize, Serialize};

use super::reports::{Report, ReportRows};
use super::stored::heads::followers;
use crate::db::driver::dialect::{Dialect, age, as_micros};
use crate::db::driver::query::{Query, Row, all_rows, one_row};
use crate::db::driver::rows::rows;
use crate::db::values::permits::{MAX_PATIENCE, Permits};
use crate::db::values::status::IS_CLAIMED;
use crate::db::values::status::MessageStatus::Pending;

impl Report for Permits {
    const KIND: &'static str = "rate_limit";
}

/// A rate limit that a consumer's steps are waiting for, or have waited for in the last ten seconds.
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
    /// The consumer's messages that wait in the database for their turn, and those behind them with the same ordering
    /// key. It includes any that wait for another reason, but no longer than the last of these.
    pub messages: u64,
}

rows! {
    /// The rate limits, in the open transaction.
    RateLimitRows, reports
}

impl<Db: Dialect> RateLimitRows<'_, Db> {
    /// Locks a limit, and returns it as of the database's present time, with that time.
    pub(crate) async fn lock(&mut self, name: &str) -> sqlx::Result<(Permits, SystemTime)> {
        let mut reports = ReportRows::<Db>::new(self.conn, self.statements);
        reports.put_if_missing(name, &Permits::default()).await?;
        // A statement that took the lock itself would return the time from before its wait.
        let select = Query::<Db>::new(format!("{} AND name = $1", self.select()));
        read(&select.id(name).one(self.conn).await?)
    }

    /// Writes a locked limit, which is as of `now`.
    pub(crate) async fn write(
        &mut self,
        name: &str,
        permits: &Permits,
        now: SystemTime,
    ) -> sqlx::Result<()> {
        let mut reports = ReportRows::<Db>::new(self.conn, self.statements);
        reports.update_as_of(name, permits, now).await
    }

    /// [Restarts](Permits::restart) the limits that any of these consumers waits for.
    pub(in crate::db) async fn restart(
        &mut self,
        consumers: &BTreeSet<String>,
    ) -> sqlx::Result<()> {
        for (name, seen) in self.all().await? {
            if seen
                .waits()
                .any(|(consumer, _)| consumers.contains(consumer))
            {
                let (mut permits, now) = self.lock(&name).await?;
                let last_due = self.last_due(&permits).await?;
                permits.restart(last_due);
                self.write(&name, &permits, now).await?;
            }
        }
        Ok(())
    }

    /// Shortens the queue of a locked limit if most of its messages are gone, for example because they were
    /// dead-lettered. New messages would otherwise wait behind nothing.
    pub(crate) async fn check_queue(
        &mut self,
        permits: &mut Permits,
        interval: Duration,
    ) -> sqlx::Result<()> {
        let Some(length) = permits.doubtful_queue(interval) else {
            return Ok(());
        };
        let found = self.last_due(permits).await?;
        // The newest tickets belong to messages that are not parked yet.
        if found < length / 2 {
            permits.shorten_queue(found);
        }
        Ok(())
    }

    /// Returns the time until the last parked message that may hold a ticket is due.
    async fn last_due(&mut self, permits: &Permits) -> sqlx::Result<Duration> {
        let mut found = Duration::ZERO;
        for (consumer, last_ticket) in permits.waits() {
            let select = format!(
                "SELECT -({}) FROM {} ORDER BY next_attempt_at DESC LIMIT 1",
                age::<Db>("next_attempt_at"),
                self.retries_until(consumer, last_ticket),
            );
            for row in all_rows::<Db>(self.conn, select).await? {
                found = found.max(row.age(0)?);
            }
        }
        Ok(found)
    }

    /// Returns who waits for which limit, the most messages first. Counts stop at `max`.
    pub(in crate::db) async fn waits(&mut self, max: u64) -> sqlx::Result<Vec<RateLimitWait>> {
        let mut waits = Vec::new();
        for (name, permits) in self.all().await? {
            for (consumer, last_ticket) in permits.waits() {
                let select = self.select_waiting(consumer, last_ticket, max);
                let messages = max.min(one_row::<Db>(self.conn, select).await?.integer(0)?);
                // An operator may have dead-lettered the messages that hold the tickets.
                if messages > 0 || last_ticket <= MAX_PATIENCE {
                    let (name, consumer) = (name.clone(), consumer.to_owned());
                    waits.push(RateLimitWait {
                        name,
                        consumer,
                        messages,
                    });
                }
            }
        }
        waits.sort_by_key(|it| Reverse(it.messages));
        Ok(waits)
    }

    /// Counts the postponed rows that are not due yet, and the rows behind all postponed ones. No other backlog has them.
    fn select_waiting(&self, consumer: &str, last_ticket: Duration, max: u64) -> String {
        const WAS_POSTPONED: &str = "requested_until IS NOT NULL AND delayed_since IS NOT NULL";
        let (table, name) = (&self.tables.messages, Db::text_literal(consumer));
        format!(
            "WITH postponed AS (SELECT ordering_key, next_attempt_at FROM {retries} AND {WAS_POSTPONED} \
                 ORDER BY next_attempt_at LIMIT {max}), \
             running AS (SELECT ordering_key FROM {table} WHERE {IS_CLAIMED} AND consumer_name = {name} \
                 AND {WAS_POSTPONED} ORDER BY claimed_at LIMIT {max}), \
             heads AS (SELECT ordering_key AS head_key FROM postponed UNION SELECT ordering_key FROM running), \
             queued AS (SELECT next_attempt_at FROM heads AS head CROSS JOIN {followers} LIMIT {max}) \
             SELECT count(*) + (SELECT count(*) FROM queued) FROM postponed WHERE next_attempt_at > {now}",
            retries = self.retries_until(consumer, last_ticket),
            followers = followers::<Db>(self.tables, &name, max),
            now = Db::CURRENT_TIME,
        )
    }

    /// Returns the SQL that follows FROM, for the consumer's delayed rows that are due by its last ticket.
    fn retries_until(&self, consumer: &str, last_ticket: Duration) -> String {
        // A message is parked a moment after it got its ticket.
        let time = last_ticket.min(HandlerError::MAX_DELAY) + Duration::from_secs(1);
        format!(
            "{} WHERE status = {Pending} AND consumer_name = {} AND is_retry = 1 AND next_attempt_at <= {}",
            self.tables.messages,
            Db::text_literal(consumer),
            Db::now_plus(&time.as_micros().to_string()),
        )
    }

    /// Returns all limits, in the order in which they are locked.
    async fn all(&mut self) -> sqlx::Result<Vec<(String, Permits)>> {
        let select = format!("{} ORDER BY name", self.select());
        let rows = all_rows::<Db>(self.conn, select).await?;
        rows.iter()
            .map(|row| Ok((row.text("name")?, read(row)?.0)))
            .collect()
    }

    fn select(&self) -> String {
        format!(
            "SELECT name, report, {}, {} AS now_micros FROM {} WHERE kind = '{}'",
            as_micros::<Db>("written_at"),
            Db::epoch_microseconds(Db::CURRENT_TIME),
            self.tables.reports,
            Permits::KIND,
        )
    }
}

fn read<Db: Dialect>(row: &Row<Db>) -> sqlx::Result<(Permits, SystemTime)> {
    let now = row.time("now_micros")?;
    // A damaged row starts over, because it would otherwise stop the limit's messages for good.
    let mut permits: Permits = serde_json::from_slice(&row.bytes("report")?).unwrap_or_default();
    // If the clock was set back, no time has passed.
    permits.advance(
        now.duration_since(row.time("written_at_micros")?)
            .unwrap_or_default(),
    );
    Ok((permits, now))
}
