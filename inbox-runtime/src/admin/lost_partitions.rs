//! Replaces lost partitions with empty ones, after making every message late whose claim may have been in them.

use std::time::SystemTime;

use inbox_core::__internal::MAX_CREATED_AHEAD;

use super::{Admin, AdminError, CanChange, Role};
use crate::db::{InboxDatabase, Periods};
use crate::maintenance::partitions;

const SUBJECT: &str = "the table of partitioned claims";

impl<Db: InboxDatabase, R: Role> Admin<Db, R> {
    /// Gives up the claims in a consumer's lost partitions, and creates empty ones. Returns `false` if none is lost.
    ///
    /// A partition is lost if anything but the purge has dropped it. Its messages wait until you restore it or call
    /// this method, which raises the [watermark](crate::guide::retention#late-arrivals) above the lost claims. Older
    /// messages without a claim become `late` dead letters. So do the waiting messages and the open dead letters of
    /// the lost periods.
    ///
    /// `created_before` promises that every lost claim belongs to a message that was created before that time, such as
    /// the time of the loss plus the error of the producers' clocks. **If it is too early, messages can be applied
    /// twice.** The default, and the maximum, is an hour from now. That is always safe, but if the current partition
    /// is lost, it makes the next hour's messages late too.
    ///
    /// # Errors
    ///
    /// Returns [`AdminError::Busy`] while a long transaction, such as a backup, reads the claims. Also returns an error
    /// if the consumer does not exist, the role does not own the tables, or a statement fails.
    ///
    /// # Cancel safety
    ///
    /// After a cancellation or an error, call it again. The messages keep waiting until it is safe to continue.
    ///
    /// # Examples
    ///
    /// ```no_run
    /// # use inbox_runtime::admin::{Admin, AdminError};
    /// # async fn example(admin: Admin<sqlx::Postgres>) -> Result<(), AdminError> {
    /// admin.as_operator("ada").accept_lost_partitions("billing", None).await?;
    /// # Ok(()) }
    /// ```
    pub async fn accept_lost_partitions(
        &self,
        consumer: &str,
        created_before: Option<SystemTime>,
    ) -> Result<bool, AdminError>
    where
        R: CanChange,
    {
        let work = async {
            self.check_consumer(consumer).await?;
            let (pool, statements) = (&self.pool, self.statements());
            let lost = &pool
                .with(|pool| partitions::coverage(pool, statements, consumer))
                .await?
                .lost;
            let reachable = self.now().await?.max(SystemTime::now()) + MAX_CREATED_AHEAD;
            let end = created_before.map_or(reachable, |time| time.min(reachable));
            self.make_late(consumer, &lost.before(end)).await?;
            let forgetting = self.write(SUBJECT, |session, _| {
                Box::pin(async move {
                    let mut records = session.consumers();
                    let ranges = records.locked(consumer).await?.partition_ranges;
                    records
                        .set_partition_ranges(consumer, &ranges.without(lost))
                        .await
                })
            });
            forgetting.await?;
            pool.with(|pool| partitions::create(pool, statements, consumer, partitions::AHEAD))
                .await?;
            Ok(!lost.is_empty())
        };
        let action = format!("accept the lost partitions of consumer `{consumer}`");
        self.audited(action, work, |_| "done".to_owned()).await
    }

    async fn make_late(&self, consumer: &str, periods: &Periods) -> Result<(), AdminError> {
        let Some(end) = periods.end() else {
            return Ok(());
        };
        let raising = self.write(SUBJECT, |session, _| {
            Box::pin(async move { session.consumers().raise_watermark(consumer, end).await })
        });
        raising.await?;
        // A transaction that has read the old watermark may still store a copy.
        let waiting =
            self.read(|conn, statements| Box::pin(Db::wait_for_readers(conn, *statements)));
        if !waiting.await? {
            return Err(AdminError::busy(SUBJECT, None));
        }
        loop {
            let batch = self.write(SUBJECT, |session, _| {
                Box::pin(async move { session.messages().make_late(consumer, periods).await })
            });
            if !batch.await? {
                return Ok(());
            }
        }
    }
}
