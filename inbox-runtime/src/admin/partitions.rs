//! Lists and creates partitions of claims, and moves a consumer to them.

use std::time::{Duration, SystemTime};

use inbox_core::__internal::MAX_CREATED_AHEAD;

use super::{Admin, AdminError, CanChange, Role};
use crate::db::{InboxDatabase, Partition, Session, period_start};
use crate::maintenance::partitions;

const MAX_AHEAD: Duration = Duration::from_hours(366 * 24);

/// How far the clock of a running inbox may be ahead of this process and the database.
const CLOCK_MARGIN: Duration = Duration::from_hours(1);

impl<Db: InboxDatabase, R: Role> Admin<Db, R> {
    /// Returns the [partitions](crate::config::Retention::partitioned) of all consumers, sorted by consumer and time.
    ///
    /// # Errors
    ///
    /// Returns an error if a query fails.
    ///
    /// # Examples
    ///
    /// ```no_run
    /// # use inbox_runtime::admin::{Admin, AdminError};
    /// # async fn example(admin: Admin<sqlx::Postgres>) -> Result<(), AdminError> {
    /// for partition in admin.partitions().await? {
    ///     println!("{}: {} bytes", partition.name, partition.bytes);
    /// }
    /// # Ok(()) }
    /// ```
    pub async fn partitions(&self) -> Result<Vec<Partition>, AdminError> {
        self.read(|conn, statements| Box::pin(Db::partitions(conn, *statements)))
            .await
    }

    /// Creates the missing partitions of all partitioned consumers up to `ahead` from now, and returns how many.
    ///
    /// A running inbox does this itself if its role owns the tables. Otherwise, call this method and
    /// [`purge`](Self::purge) regularly as the owner.
    ///
    /// # Errors
    ///
    /// Returns an error if `ahead` exceeds 366 days, the role does not own the tables, or a statement fails.
    ///
    /// # Cancel safety
    ///
    /// If you drop the future, the partitions that were already created remain.
    ///
    /// # Examples
    ///
    /// ```no_run
    /// # use inbox_runtime::admin::{Admin, AdminError};
    /// # async fn example(admin: Admin<sqlx::Postgres>) -> Result<(), AdminError> {
    /// admin.as_operator("cron").create_partitions(std::time::Duration::from_hours(7 * 24)).await?;
    /// # Ok(()) }
    /// ```
    pub async fn create_partitions(&self, ahead: Duration) -> Result<u64, AdminError>
    where
        R: CanChange,
    {
        if ahead > MAX_AHEAD {
            return Err(AdminError::TooFarAhead { ahead });
        }
        let work = async {
            let mut created = 0;
            for consumer in self.consumers().await? {
                created += self
                    .pool
                    .with(|pool| partitions::create(pool, self.statements(), &consumer.name, ahead))
                    .await?;
            }
            Ok(created)
        };
        let action = "create partitions".to_owned();
        self.audited(action, work, |count| format!("{count} created"))
            .await
    }

    /// Moves a consumer that has run before to partitioned claims. Returns the creation time from which they apply.
    ///
    /// That time is the start of a partition, at least two hours from now, so no message that belongs there has been
    /// claimed yet. Older messages keep using the unpartitioned table. Calling this method again changes nothing.
    ///
    /// **First stop every instance whose handlers have no `created_at`.** It would not see the partitioned claims, and
    /// could apply a message twice. Such a version can no longer start afterward, and the move cannot be undone.
    ///
    /// # Errors
    ///
    /// Returns [`AdminError::NotPartitioned`] unless an inbox has run the consumer with
    /// [`Retention::partitioned`](crate::config::Retention::partitioned). Also returns an error if the consumer does
    /// not exist or a statement fails.
    ///
    /// # Examples
    ///
    /// ```no_run
    /// # use inbox_runtime::admin::{Admin, AdminError};
    /// # async fn example(admin: Admin<sqlx::Postgres>) -> Result<(), AdminError> {
    /// let from = admin.as_operator("ada").start_partitioning("billing").await?;
    /// # Ok(()) }
    /// ```
    pub async fn start_partitioning(&self, consumer: &str) -> Result<SystemTime, AdminError>
    where
        R: CanChange,
    {
        let work = async {
            self.check_consumer(consumer).await?;
            let starting = self.write("the consumer", |session, _| {
                Box::pin(start(session, consumer))
            });
            let name = consumer.to_owned();
            starting.await?.ok_or(AdminError::NotPartitioned { name })
        };
        let action = format!("start partitioning consumer `{consumer}`");
        self.audited(action, work, |_| "done".to_owned()).await
    }
}

async fn start<Db: InboxDatabase>(
    session: &mut Session<Db>,
    consumer: &str,
) -> sqlx::Result<Option<SystemTime>> {
    let now = session.now().await?.max(SystemTime::now());
    let mut records = session.consumers();
    let record = records.locked(consumer).await?;
    let (None, Some(period)) = (record.partitioned_from, record.partition_period) else {
        return Ok(record.partitioned_from);
    };
    let reachable = now + MAX_CREATED_AHEAD + CLOCK_MARGIN;
    // A claim can be later than that if the clocks were set back.
    let newest = records.newest_claim(consumer).await?.unwrap_or(now);
    let from = period_start(reachable.max(newest), period) + period;
    records.partition_from(consumer, from).await?;
    Ok(Some(from))
}
