//! The rate limits, as reports that never expire. The times in a limit's report count from its `written_at`.

use std::collections::BTreeSet;
use std::time::{Duration, SystemTime};

use serde::{Deserialize, Serialize};

use super::reports::{Report, ReportRows};
use crate::db::driver::dialect::{Dialect, as_micros};
use crate::db::driver::query::{Query, Row, all_rows};
use crate::db::values::permits::{MAX_PATIENCE, Permits};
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
///     println!("{} waits {:?} for {}", limited.consumer, limited.wait, limited.name);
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
    /// The time until the last of the messages that wait in the database has its turn, or zero if none does.
    #[serde(with = "crate::serde_time")]
    pub wait: Duration,
}

/// The rate limits, in the open transaction.
pub(crate) struct RateLimitRows<'c, Db: Dialect> {
    conn: &'c mut Db::Connection,
    statements: &'c Db::Statements,
}

impl<'c, Db: Dialect> RateLimitRows<'c, Db> {
    pub(crate) fn new(conn: &'c mut Db::Connection, statements: &'c Db::Statements) -> Self {
        Self { conn, statements }
    }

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
                permits.restart();
                self.write(&name, &permits, now).await?;
            }
        }
        Ok(())
    }

    /// Returns who waits for which limit, the longest wait first.
    pub(in crate::db) async fn waits(&mut self) -> sqlx::Result<Vec<RateLimitWait>> {
        let mut waits = Vec::new();
        for (name, permits) in self.all().await? {
            for (consumer, last_ticket) in permits.waits() {
                // An operator may have retried or dead-lettered the messages that hold the tickets.
                let wait = self.time_to_last_retry(consumer, last_ticket).await?;
                if !wait.is_zero() || last_ticket <= MAX_PATIENCE {
                    let (name, consumer) = (name.clone(), consumer.to_owned());
                    waits.push(RateLimitWait {
                        name,
                        consumer,
                        wait,
                    });
                }
            }
        }
        waits.sort_by_key(|it| std::cmp::Reverse(it.wait));
        Ok(waits)
    }

    /// Returns the time until the consumer's last delayed message is due, among those that are due within `limit`.
    async fn time_to_last_retry(
        &mut self,
        consumer: &str,
        limit: Duration,
    ) -> sqlx::Result<Duration> {
        let select = format!(
            "SELECT {}, {} AS now_micros FROM {} WHERE status = {Pending} AND consumer_name = {} AND is_retry = 1 \
             AND next_attempt_at <= {} ORDER BY next_attempt_at DESC LIMIT 1",
            as_micros::<Db>("next_attempt_at"),
            Db::epoch_microseconds(Db::CURRENT_TIME),
            Db::table_names(self.statements).messages,
            Db::text_literal(consumer),
            // A message is parked a moment after it got its ticket.
            Db::now_plus(&(limit + Duration::from_secs(1)).as_micros().to_string()),
        );
        let Some(row) = all_rows::<Db>(self.conn, select).await?.pop() else {
            return Ok(Duration::ZERO);
        };
        let wait = row
            .time("next_attempt_at_micros")?
            .duration_since(row.time("now_micros")?);
        Ok(wait.unwrap_or_default().min(limit))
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
            Db::table_names(self.statements).reports,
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
