//! Settles messages that waited in the database: an ack removes the row, a hand-back ends its lease.

use std::collections::HashMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use async_trait::async_trait;
use inbox_core::{InboxDatabase, Layout, Lease, Settle, SettleError, SettleToken, Verdict};
use sqlx::Pool;

use crate::connection::{ClosedUnlessDone, limited};

/// Shorter than a worker waits for a settle, so that what fails is noted before the future is dropped.
const WRITE_LIMIT: Duration = Duration::from_secs(8);

pub(super) struct Leases<Db: InboxDatabase> {
    pool: Pool<Db>,
    layout: Arc<Layout<Db>>,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    /// By their rows.
    open: HashMap<u64, Lease>,
    /// Verdicts that could not be written. Without another try their rows would wait for the lease to run out.
    unwritten: Vec<(Lease, Verdict)>,
}

impl<Db: InboxDatabase> Leases<Db> {
    pub(super) fn new(pool: Pool<Db>, layout: Arc<Layout<Db>>) -> Self {
        Self {
            pool,
            layout,
            state: Mutex::default(),
        }
    }

    /// `None`: the row's last lease ran out while its job was still here. That job has the new one now.
    pub(super) fn add(&self, lease: Lease) -> Option<SettleToken> {
        let row = lease.row.cast_unsigned();
        let is_new = self.lock().open.insert(row, lease).is_none();
        is_new.then(|| SettleToken::new(row))
    }

    /// Writes the verdicts that could not be written before. Writing one twice does nothing: its lease is over.
    pub(super) async fn catch_up(&self) -> Result<(), sqlx::Error> {
        let verdicts = self.lock().unwritten.clone();
        if !verdicts.is_empty() {
            self.write(&verdicts).await?;
            self.lock().unwritten.drain(..verdicts.len());
        }
        Ok(())
    }

    async fn write(&self, verdicts: &[(Lease, Verdict)]) -> Result<(), sqlx::Error> {
        let statements = self.layout.statements();
        let mut conn = ClosedUnlessDone::new(self.pool.acquire().await?);
        let mut acked = Vec::new();
        for (lease, verdict) in verdicts {
            match verdict {
                Verdict::HandBack { delay } => {
                    Db::release(&mut conn.conn, statements, lease, delay.unwrap_or_default())
                        .await?
                }
                _ => acked.push(lease.clone()),
            }
        }
        if !acked.is_empty() {
            Db::remove(&mut conn.conn, statements, &acked).await?;
        }
        conn.is_done = true;
        Ok(())
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[async_trait]
impl<Db: InboxDatabase> Settle for Leases<Db> {
    async fn settle(&self, verdicts: Vec<(SettleToken, Verdict)>) -> Vec<Result<(), SettleError>> {
        let leases: Vec<_> = verdicts
            .iter()
            .filter_map(|(token, verdict)| {
                Some((self.lock().open.remove(&token.number())?, *verdict))
            })
            .collect();
        let written = limited(WRITE_LIMIT, "ending a lease", self.write(&leases))
            .await
            .map_err(Arc::new);
        if written.is_err() {
            self.lock().unwritten.extend(leases);
        }
        let answer = |_| {
            written
                .clone()
                .map_err(|error| SettleError::Failed(error.into()))
        };
        verdicts.iter().map(answer).collect()
    }
}
