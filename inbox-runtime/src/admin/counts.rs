//! Decides whether the status can use the counts that a process has reported.

use std::sync::Arc;
use std::time::{Duration, SystemTime};

use super::{Admin, AdminError, Role};
use crate::db::{AuditRows, InboxDatabase, ReportRows, RowCounts};

/// How long a reader reuses its own counts, for each counted row and at most. This rations them by their cost.
const REUSE_PER_ROW: Duration = Duration::from_micros(100);
const MAX_REUSE: Duration = Duration::from_secs(30);

impl<Db: InboxDatabase, R: Role> Admin<Db, R> {
    /// Returns the latest counts, unless they are stale or an operator has acted since. It then counts the rows itself,
    /// and writes nothing.
    pub(super) async fn counts(&self, is_any_running: bool) -> Result<Arc<RowCounts>, AdminError> {
        // Concurrent calls wait for one count.
        let mut own = self.cached_counts.lock().await;
        let reading = self.read(|conn, statements| {
            Box::pin(async move {
                let reported = ReportRows::<Db>::new(conn, *statements).get("").await?;
                let acted_at = AuditRows::<Db>::new(conn, *statements)
                    .last_action_at()
                    .await?;
                Ok((reported, acted_at, Db::now(conn).await?))
            })
        });
        // A service's role may lack the right to read the audit log. Any other error also fails the count.
        if let Ok((reported, acted_at, now)) = reading.await {
            let reported = reported
                .filter(|_| is_any_running)
                .map(|(it, _)| Arc::new(it));
            let usable = reported
                .into_iter()
                .chain(own.clone())
                .filter(|it| is_current(it, acted_at, now));
            if let Some(counts) = usable.max_by_key(|it| it.counted_at) {
                return Ok(counts);
            }
        }
        let counting =
            self.read(|conn, statements| Box::pin(RowCounts::count::<Db>(conn, *statements)));
        let mut counts = counting.await?;
        counts.lifetime = reuse_time(&counts);
        Ok(Arc::clone(own.insert(Arc::new(counts))))
    }
}

fn is_current(counts: &RowCounts, acted_at: Option<SystemTime>, now: SystemTime) -> bool {
    counts.is_fresh(now) && acted_at < Some(counts.counted_at)
}

fn reuse_time(counts: &RowCounts) -> Duration {
    let (rows, outbox) = (counts.unfinished, counts.unfinished.outbox);
    let unsent =
        outbox.pending + outbox.scheduled + outbox.deferred + outbox.dead + outbox.resending;
    let total = rows.dead_letters + rows.waiting + rows.blocked_keys + unsent;
    MAX_REUSE.min(REUSE_PER_ROW * u32::try_from(total).unwrap_or(u32::MAX))
}
