//! The entries in flight of one assignment: settling them and renewing their leases.

use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, Instant};

use async_trait::async_trait;
use inbox_core::{Disposition, Settle, SettleError, SettleToken};
use redis::aio::MultiplexedConnection;
use redis::{RedisError, RedisResult};
use tokio::sync::{Notify, SetOnce};

use super::group::Group;
use crate::brokers::common::lock;
use crate::brokers::leases::{Leases, renewals};

/// A longer lease is renewed as often as this one, every ten seconds: servers and proxies close idle connections.
const LONGEST_PACE: Duration = Duration::from_mins(1);

/// What both halves of an assignment share. Any command that fails ends it.
pub(super) struct Session {
    pub(super) group: Group,
    /// Never used for a read that blocks, behind which acks would wait.
    conn: MultiplexedConnection,
    leases: Mutex<Leases<String>>,
    /// A settle has ended, so there is room for more.
    pub(super) settled: Notify,
    pub(super) lost: SetOnce<RedisError>,
}

impl Session {
    pub(super) fn start(group: Group, conn: MultiplexedConnection, prefetch: usize) -> Arc<Self> {
        let mut ticks = renewals(group.lease.min(LONGEST_PACE));
        let session = Arc::new(Self {
            group,
            conn,
            leases: Mutex::new(Leases::new(prefetch)),
            settled: Notify::new(),
            lost: SetOnce::new(),
        });
        let weak = Arc::downgrade(&session);
        tokio::spawn(async move {
            loop {
                ticks.tick().await;
                match weak.upgrade() {
                    Some(session) if !session.is_gone() => session.renew(ticks.period()).await,
                    _ => break,
                }
            }
        });
        session
    }

    pub(super) fn leases(&self) -> MutexGuard<'_, Leases<String>> {
        lock(&self.leases)
    }

    pub(super) fn lose(&self, error: RedisError) {
        // The first error is the cause.
        let _ = self.lost.set(error);
    }

    async fn renew(&self, age: Duration) {
        let mut due = Vec::new();
        self.leases().renew(age, Instant::now(), |id| {
            due.push(id.clone());
            true
        });
        // Also when none is due: that keeps the connection open, and notices its loss.
        let conn = &mut self.conn.clone();
        if let Err(error) = self.group.set_idle(conn, &due, Duration::ZERO).await {
            self.lose(error);
        }
    }

    async fn send(&self, acks: &[String], nacks: &[String]) -> RedisResult<()> {
        let (group, conn) = (&self.group, &mut self.conn.clone());
        group.ack(conn, acks).await?;
        if !nacks.is_empty() {
            group.set_idle(conn, nacks, group.lease).await?;
        }
        Ok(())
    }
}

#[async_trait]
impl Settle for Session {
    async fn settle(
        &self,
        verdicts: Vec<(SettleToken, Disposition)>,
    ) -> Vec<Result<(), SettleError>> {
        let (mut acks, mut nacks) = (Vec::new(), Vec::new());
        let sort = |(token, verdict): (SettleToken, Disposition)| {
            let id = self.leases().settle(token.number());
            let id = id.filter(|_| !self.is_gone()).ok_or(SettleError::Gone)?;
            match verdict {
                Disposition::Ack => acks.push(id),
                _ => nacks.push(id),
            }
            Ok(())
        };
        let mut answers: Vec<_> = verdicts.into_iter().map(sort).collect();
        let _settling = Settling(self, acks.len() + nacks.len());
        if let Err(error) = self.send(&acks, &nacks).await {
            self.lose(error);
            answers.fill_with(|| Err(SettleError::Gone));
        }
        answers
    }

    fn is_gone(&self) -> bool {
        self.lost.initialized()
    }
}

/// Frees so many slots of the prefetch when a settle ends, even if its future is dropped.
struct Settling<'a>(&'a Session, usize);

impl Drop for Settling<'_> {
    fn drop(&mut self) {
        let Self(session, slots) = *self;
        (0..slots).for_each(|_| session.leases().on_settled());
        session.settled.notify_one();
    }
}
