//! Purges expired rows on request, without a running inbox.

use std::time::{Duration, SystemTime};

use super::{Admin, AdminError, Progress};
use crate::connection::{ConnectionGuard, limited};
use crate::db::{InboxDatabase, PurgeTarget, StatisticsRows};
use crate::maintenance::Retentions;
use crate::maintenance::purge::{BATCH_LIMIT, Sweep, Swept};
use crate::observe::Clock;
use crate::settings::PurgePolicy;

/// The maximum number of rows counted per table.
const MAX_COUNT: u64 = 1_000_000;

/// The result of [`Admin::count_expired`].
///
/// # Examples
///
/// ```
/// # use inbox_runtime::{Admin, AdminError, InboxDatabase};
/// # async fn example<Db: InboxDatabase>(admin: Admin<Db>) -> Result<(), AdminError> {
/// let expired = admin.count_expired().await?;
/// println!("a purge would delete at least {} rows", expired.rows);
/// # Ok(()) }
/// ```
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
#[non_exhaustive]
pub struct Expired {
    /// The number of rows that are older than their retention.
    pub rows: u64,
    /// Whether there may be more, because counting stops at 1,000,000 rows for each table.
    pub is_capped: bool,
    /// How long claims are kept, or `None` if no inbox has recorded a retention for them.
    pub claim_retention: Option<Duration>,
}

impl<Db: InboxDatabase> Admin<Db> {
    /// Counts the rows that a [`purge`](Self::purge) would examine.
    ///
    /// # Errors
    ///
    /// Returns [`AdminError::NoRetention`] if no inbox has recorded its retention, or an error if a query fails.
    pub async fn count_expired(&self) -> Result<Expired, AdminError> {
        let mut expired = Expired::default();
        for (rows, retention, cutoff) in self.cutoffs().await? {
            let counting = self.read(|conn, statements| {
                Box::pin(async move {
                    StatisticsRows::<Db>::new(conn, *statements)
                        .expired(rows, cutoff, MAX_COUNT)
                        .await
                })
            });
            let count = counting.await?;
            expired.rows += count;
            expired.is_capped |= count == MAX_COUNT;
            if rows == PurgeTarget::Claims {
                expired.claim_retention = Some(retention);
            }
        }
        Ok(expired)
    }

    /// Deletes expired rows, and returns how many were deleted.
    ///
    /// This uses the longest retention that any inbox has recorded, because a shorter one could let a redelivered
    /// message run twice. Rows are kept if an open dead letter or a waiting message needs them. `progress` is called
    /// between batches.
    ///
    /// # Errors
    ///
    /// Returns [`AdminError::NoRetention`] if no inbox has recorded its retention, or an error if a statement fails.
    ///
    /// # Cancel safety
    ///
    /// If you drop the future, the batches that were already deleted stay deleted.
    ///
    /// # Examples
    ///
    /// ```no_run
    /// # use inbox_runtime::{Admin, AdminError, InboxDatabase};
    /// # async fn example<Db: InboxDatabase>(admin: Admin<Db>) -> Result<(), AdminError> {
    /// if admin.count_expired().await?.rows > 0 {
    ///     let deleted = admin.purge("ada", |progress| println!("{progress}")).await?;
    ///     println!("deleted {deleted} rows");
    /// }
    /// # Ok(()) }
    /// ```
    pub async fn purge(
        &self,
        by: &str,
        mut progress: impl FnMut(Progress) + Send,
    ) -> Result<u64, AdminError> {
        let work = async {
            let (policy, total, mut removed) =
                (PurgePolicy::default(), self.count_expired().await?.rows, 0);
            for (rows, _, cutoff) in self.cutoffs().await? {
                let mut sweep = Sweep::new(rows, policy);
                loop {
                    let mut conn = ConnectionGuard::new(self.pool.acquire().await?);
                    let batch = sweep.batch(cutoff);
                    let purged = limited(
                        BATCH_LIMIT,
                        "the purge",
                        Db::purge(&mut conn.conn, self.session_config.statements(), &batch),
                    )
                    .await?;
                    conn.done();
                    // If an inbox is purging, wait and try again.
                    if matches!(sweep.note(purged), Swept::Wholly) {
                        break;
                    }
                    let done = removed + sweep.removed;
                    progress(Progress { done, total });
                    tokio::time::sleep(policy.pause).await;
                }
                removed += sweep.removed;
            }
            Ok(removed)
        };
        let action = "purge expired rows".to_owned();
        self.audited(by, action, work, |count| format!("{count} deleted"))
            .await
    }

    /// Returns the retention and cutoff for each kind of row, using the earlier of the database and local clocks.
    async fn cutoffs(&self) -> Result<Vec<(PurgeTarget, Duration, SystemTime)>, AdminError> {
        let retentions = self
            .read(|conn, statements| Box::pin(Retentions::read::<Db>(conn, *statements)))
            .await?;
        if retentions.0.is_empty() {
            return Err(AdminError::NoRetention);
        }
        let clock = Clock::new(Duration::ZERO);
        clock.note(self.now().await?);
        let all = retentions.0.into_iter();
        Ok(all
            .map(|(rows, time)| (rows, time, clock.cutoff(time)))
            .collect())
    }
}
