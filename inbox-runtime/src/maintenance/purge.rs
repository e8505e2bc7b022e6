//! The task that deletes expired rows. It applies each owner's recorded retention, never this process's settings.

use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use inbox_core::__internal::ErrorClass;
use sqlx::Connection as _;
use sqlx::pool::PoolConnection;

use super::partitions;
use crate::backoff;
use crate::connection::{ConnectionGuard, STATEMENT_LIMIT, with_timeout};
use crate::context::Context;
use crate::db::{Expiry, InboxDatabase, PurgeBatch, PurgePosition, Purged, read_expiries};
use crate::log_limit::log_limited;
use crate::settings::PurgePolicy;
use crate::task::timeout;

/// How long a batch may take before its connection is closed. Its statements time out earlier.
pub(crate) const BATCH_LIMIT: Duration = Duration::from_secs(60);

/// How long opening a new connection may take.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);

/// How many times a run yields to other work when the pool is exhausted.
const MAX_YIELDS: u32 = 5;

/// The progress of a purge through one owner's rows in one table.
pub(crate) struct Sweep {
    expiry: Expiry,
    limit: u32,
    from: Option<PurgePosition>,
    examined: u64,
    pub(crate) removed: u64,
    batches: u64,
}

pub(crate) enum Swept {
    Partly,
    Wholly,
    /// Another process is purging.
    Elsewhere,
}

impl Sweep {
    pub(crate) const fn new(expiry: Expiry, policy: PurgePolicy) -> Self {
        Self {
            expiry,
            limit: policy.rows,
            from: None,
            examined: 0,
            removed: 0,
            batches: 0,
        }
    }

    pub(crate) fn batch(&self, cutoff: SystemTime) -> PurgeBatch<'_> {
        PurgeBatch {
            expiry: &self.expiry,
            cutoff: cutoff.checked_sub(self.expiry.margin).unwrap_or(UNIX_EPOCH),
            watermark: cutoff,
            limit: self.limit,
            from: self.from.as_ref(),
        }
    }

    pub(crate) fn record(&mut self, purged: Purged) -> Swept {
        let Purged::Rows {
            examined,
            removed,
            next,
        } = purged
        else {
            tracing::debug!("another process is purging");
            return Swept::Elsewhere;
        };
        let (rows, consumer) = (self.expiry.rows, self.expiry.owner.consumer());
        tracing::trace!(?rows, consumer, examined, removed, "purged a batch");
        self.examined += examined;
        self.removed += removed;
        self.batches += 1;
        self.from = next;
        // `removed` cannot tell, because expired rows are interleaved with rows that are still needed.
        if examined >= self.limit.into() {
            return Swept::Partly;
        }
        if self.examined > 0 {
            tracing::info!(
                ?rows,
                consumer,
                removed = self.removed,
                kept = self.examined - self.removed,
                batches = self.batches,
                "purged expired rows"
            );
        }
        Swept::Wholly
    }
}

pub(crate) struct Purge<Db: InboxDatabase> {
    pub(crate) cx: Arc<Context<Db>>,
    pub(crate) policy: PurgePolicy,
}

/// The reason why a run ended early.
enum Ended {
    Stopping,
    /// The pool is exhausted or a lock is held, so the purge yields.
    Busy,
    Failed(sqlx::Error),
}

impl<Db: InboxDatabase> Purge<Db> {
    /// Runs until shutdown. An open transaction either finishes or has its connection closed.
    pub(crate) async fn run(self) {
        let mut wait = self.policy.first_wait();
        let mut tries = 0;
        while self.cx.sleep(wait).await.is_some() {
            wait = match self.purge(tries).await {
                Ok(()) => {
                    tries = 0;
                    self.policy.next_wait()
                }
                Err(Ended::Stopping) => return,
                Err(Ended::Busy) => {
                    tries += 1;
                    let wait = backoff::temporary(tries);
                    tracing::debug!(?wait, "the database is busy, so the purge is postponed");
                    wait
                }
                Err(Ended::Failed(error)) => {
                    tries += 1;
                    let wait = backoff::misconfigured(tries);
                    log_limited!(
                        warn,
                        (),
                        error = &error as &dyn std::error::Error,
                        tries,
                        ?wait,
                        "the purge failed and will be retried; the tables grow until it succeeds"
                    );
                    wait
                }
            };
        }
    }

    /// Deletes all expired rows in batches. `tries` is the number of unsuccessful runs before this one.
    async fn purge(&self, tries: u32) -> Result<(), Ended> {
        let expiries = self.expiries(tries).await?;
        for expiry in &expiries {
            let mut sweep = Sweep::new(expiry.clone(), self.policy);
            loop {
                let purged = self.batch(&sweep, tries).await?;
                match sweep.record(purged) {
                    Swept::Partly => self
                        .cx
                        .sleep(self.policy.pause)
                        .await
                        .ok_or(Ended::Stopping)?,
                    Swept::Wholly => break,
                    Swept::Elsewhere => return Ok(()),
                }
            }
        }
        let dropping = self.unless_aborted(self.drop_partitions(&expiries));
        self.cx
            .unless_stopped(dropping)
            .await
            .ok_or(Ended::Stopping)?
    }

    async fn drop_partitions(&self, expiries: &[Expiry]) -> sqlx::Result<()> {
        let (pool, statements) = (&self.cx.pool, self.cx.session_config.statements());
        for expiry in expiries.iter().filter(|expiry| expiry.has_partitions) {
            if partitions::may_change(pool, statements).await? {
                let cutoff = self.cx.clock.cutoff(expiry.retention);
                partitions::drop_and_index(pool, statements, expiry, cutoff).await?;
            }
        }
        Ok(())
    }

    async fn expiries(&self, tries: u32) -> Result<Vec<Expiry>, Ended> {
        let mut conn = ConnectionGuard::new(self.connection(tries).await?);
        let reading = with_timeout(STATEMENT_LIMIT, "reading the consumer records", async {
            let mut tx = conn.conn.begin().await?;
            let statements = self.cx.session_config.statements();
            let expiries = read_expiries::<Db>(&mut tx, statements).await?;
            tx.rollback().await?;
            Ok(expiries)
        });
        let result = self.unless_aborted(reading).await;
        conn.is_done = result.is_ok();
        result
    }

    async fn batch(&self, sweep: &Sweep, tries: u32) -> Result<Purged, Ended> {
        let mut conn = ConnectionGuard::new(self.connection(tries).await?);
        let purging = with_timeout(BATCH_LIMIT, "the purge", async {
            self.cx.clock.record(Db::now(&mut conn.conn).await?);
            let batch = sweep.batch(self.cx.clock.cutoff(sweep.expiry.retention));
            Db::purge(&mut conn.conn, self.cx.session_config.statements(), &batch).await
        });
        let result = self.unless_aborted(purging).await;
        conn.is_done = result.is_ok();
        result
    }

    async fn unless_aborted<T>(
        &self,
        work: impl Future<Output = sqlx::Result<T>>,
    ) -> Result<T, Ended> {
        let result = self.cx.abort.run_until_cancelled(work).await;
        let result = result.ok_or(Ended::Stopping)?;
        result.map_err(|error| match Db::classify(&error) {
            ErrorClass::Transient => Ended::Busy,
            _ => Ended::Failed(error),
        })
    }

    /// Acquires a connection only if one is free, so that no message waits for the purge. After [`MAX_YIELDS`] tries it
    /// queues for one anyway, or the tables would grow forever.
    async fn connection(&self, tries: u32) -> Result<PoolConnection<Db>, Ended> {
        let pool = &self.cx.pool;
        let is_spent = pool.num_idle() == 0 && pool.size() as usize >= Db::pool_size(pool);
        if is_spent && tries < MAX_YIELDS {
            return Err(Ended::Busy);
        }
        let connecting = timeout(CONNECT_TIMEOUT, pool.acquire());
        let connected = self
            .cx
            .unless_stopped(connecting)
            .await
            .ok_or(Ended::Stopping)?;
        connected.or(Err(Ended::Busy))?.map_err(Ended::Failed)
    }
}
