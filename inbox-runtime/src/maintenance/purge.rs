//! The task that removes what is older than the retention.

use std::sync::Arc;
use std::time::{Duration, SystemTime};

use inbox_core::__private::ErrorClass;
use sqlx::pool::PoolConnection;

use super::reports::Retentions;
use crate::backoff;
use crate::connection::{ConnectionGuard, limited};
use crate::db::{InboxDatabase, PurgeBatch, PurgePosition, PurgeTarget, Purged};
use crate::process::Context;
use crate::settings::PurgePolicy;

/// How long a batch may take before its connection is closed; its statements end earlier.
pub(crate) const BATCH_LIMIT: Duration = Duration::from_secs(60);

/// How long opening a new connection may take.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);

/// How often a run steps back where the pool has no connection to spare.
const MAX_YIELDS: u32 = 5;

/// The way through one kind of rows, batch by batch.
pub(crate) struct Sweep {
    rows: PurgeTarget,
    limit: u32,
    from: Option<PurgePosition>,
    examined: u64,
    pub(crate) removed: u64,
    batches: u64,
}

pub(crate) enum Swept {
    Partly,
    Wholly,
    /// Another process is at it.
    Elsewhere,
}

impl Sweep {
    pub(crate) const fn new(rows: PurgeTarget, policy: PurgePolicy) -> Self {
        Self {
            rows,
            limit: policy.rows,
            from: None,
            examined: 0,
            removed: 0,
            batches: 0,
        }
    }

    pub(crate) const fn batch(&self, cutoff: SystemTime) -> PurgeBatch<'_> {
        PurgeBatch {
            rows: self.rows,
            cutoff,
            limit: self.limit,
            from: self.from.as_ref(),
        }
    }

    pub(crate) fn note(&mut self, purged: Purged) -> Swept {
        let Purged::Rows {
            examined,
            removed,
            next,
        } = purged
        else {
            tracing::debug!("another process is purging");
            return Swept::Elsewhere;
        };
        let rows = self.rows;
        tracing::trace!(?rows, examined, removed, "purged a batch");
        self.examined += examined;
        self.removed += removed;
        self.batches += 1;
        self.from = next;
        // Not by what was removed: rows that are still needed lie between those that are not.
        if examined >= self.limit.into() {
            return Swept::Partly;
        }
        if self.examined > 0 {
            tracing::info!(
                ?rows,
                removed = self.removed,
                kept = self.examined - self.removed,
                batches = self.batches,
                "purged what is older than the retention"
            );
        }
        Swept::Wholly
    }
}

/// The task: one for each inbox, from start to shutdown.
pub(crate) struct Purge<Db: InboxDatabase> {
    pub(crate) cx: Arc<Context<Db>>,
    pub(crate) policy: PurgePolicy,
    /// The rows whose retention this process knows.
    pub(crate) retentions: Retentions,
}

/// Why a run ended before it was through.
enum Ended {
    /// The runtime stops.
    Stopping,
    /// The pool has no connection to spare, or a lock could not be had: others have more important things to do.
    Busy,
    Failed(sqlx::Error),
}

impl<Db: InboxDatabase> Purge<Db> {
    /// Runs until the runtime stops. A transaction that has begun comes to its end, or its connection is closed.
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
                    tracing::debug!(?wait, "the purge lets others go first");
                    wait
                }
                Err(Ended::Failed(error)) => {
                    tries += 1;
                    let wait = backoff::misconfigured(tries);
                    tracing::warn!(
                        error = &error as &dyn std::error::Error,
                        tries,
                        ?wait,
                        "the purge failed and is tried again; until it succeeds the tables grow"
                    );
                    wait
                }
            };
        }
    }

    /// One run, after so many `tries` that came to nothing: batches until one of each kind has found nothing more.
    async fn purge(&self, tries: u32) -> Result<(), Ended> {
        for (&rows, &age) in &self.retentions.0 {
            let mut sweep = Sweep::new(rows, self.policy);
            loop {
                let purged = self.batch(&sweep, age, tries).await?;
                match sweep.note(purged) {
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
        Ok(())
    }

    async fn batch(&self, sweep: &Sweep, age: Duration, tries: u32) -> Result<Purged, Ended> {
        let mut conn = ConnectionGuard::new(self.connection(tries).await?);
        let purging = limited(BATCH_LIMIT, "the purge", async {
            self.cx.clock.note(Db::now(&mut conn.conn).await?);
            let batch = sweep.batch(self.cx.clock.cutoff(age));
            Db::purge(&mut conn.conn, self.cx.session_config.statements(), &batch).await
        });
        let result = self
            .cx
            .abort
            .run_until_cancelled(purging)
            .await
            .ok_or(Ended::Stopping)?;
        conn.is_done = result.is_ok();
        result.map_err(|error| match Db::classify(&error) {
            ErrorClass::Transient => Ended::Busy,
            _ => Ended::Failed(error),
        })
    }

    /// A connection of the pool, if it has one to spare: nobody who has a message in hands waits behind this. Where it
    /// never has one, the purge takes its turn after a while, or the tables would grow for ever.
    async fn connection(&self, tries: u32) -> Result<PoolConnection<Db>, Ended> {
        let pool = &self.cx.pool;
        let is_spent = pool.num_idle() == 0 && pool.size() as usize >= Db::pool_size(pool);
        if is_spent && tries < MAX_YIELDS {
            return Err(Ended::Busy);
        }
        let connecting = tokio::time::timeout(CONNECT_TIMEOUT, pool.acquire());
        let connected = self
            .cx
            .unless_stopped(connecting)
            .await
            .ok_or(Ended::Stopping)?;
        connected.or(Err(Ended::Busy))?.map_err(Ended::Failed)
    }
}
