//! The database, settings and signals that all parts of one inbox share.

use std::num::NonZeroUsize;
use std::sync::{Arc, Once};
use std::time::Duration;

use inbox_core::{Mode, StateMap};
use sqlx::Pool;
use tokio::sync::Notify;
use tokio_util::sync::CancellationToken;

use super::exclusive::{Exclusive, Permit};
use crate::connection::{STATEMENT_LIMIT, limited};
use crate::db::{InboxDatabase, Session, SessionConfig};
use crate::observe::{Clock, FailPointHook, Monitor, Traces};
use crate::settings::Settings;

const POOL_WAIT: Duration = Duration::from_millis(250);

pub(crate) struct Context<Db: InboxDatabase> {
    pub(crate) settings: Settings,
    pub(crate) concurrency: NonZeroUsize,
    pub(crate) state: StateMap,

    pub(crate) pool: Pool<Db>,
    pub(crate) session_config: Arc<SessionConfig<Db>>,
    /// The text that begins a transaction in which no handler runs.
    pub(crate) begin: Arc<str>,

    /// For inline handlers, and for stored ones.
    pub(crate) exclusive: [Exclusive; 2],
    /// Wakes the relay when a transaction that wrote to the outbox has committed.
    pub(crate) published: Notify,
    /// Where there is no relay: for the one warning that says so.
    pub(crate) without_relay: Option<Once>,

    pub(crate) clock: Clock,
    pub(crate) monitor: Monitor,
    pub(crate) traces: Traces,
    pub(crate) hook: FailPointHook,

    /// The shutdown has begun: no transaction starts any more.
    pub(crate) stop: CancellationToken,
    /// The shutdown timeout has expired: handlers that still run are dropped.
    pub(crate) abort: CancellationToken,
}

impl<Db: InboxDatabase> Context<Db> {
    /// For a task that keeps its connection for a while.
    pub(crate) async fn open_session(&self) -> sqlx::Result<Session<Db>> {
        let opening = Session::open(&self.pool, Arc::clone(&self.session_config));
        limited(
            STATEMENT_LIMIT,
            "taking a connection from the pool",
            opening,
        )
        .await
    }

    /// A handler has committed messages to the outbox.
    pub(crate) fn note_published(&self) {
        match &self.without_relay {
            None => self.published.notify_one(),
            Some(once) => once.call_once(|| {
                tracing::warn!(
                    "a handler has published, and this inbox has no relay; add `.relay(publisher)`, unless another \
                     process has one"
                );
            }),
        }
    }

    /// Lets a message run alone among those of its mode, so that an inline handler never waits for a slow stored one.
    /// A single worker needs no such care.
    pub(crate) fn exclusive_among(&self, mode: Mode) -> &Exclusive {
        &self.exclusive[usize::from(mode == Mode::Stored && self.concurrency.get() > 1)]
    }

    /// Where the database has one writer, waits until no handler runs. SQLite's own lock is not fair: a busy worker
    /// would take it again and again.
    pub(crate) async fn write_permit(&self) -> Option<Permit> {
        match Db::MAX_CONCURRENCY {
            Some(1) => Some(self.exclusive_among(Mode::Inline).exclusive().await),
            _ => None,
        }
    }

    /// The [turn to write](Self::write_permit) and a connection, for work that can wait. While it has the turn the worker
    /// stands still, so that is not kept for a pool that is busy.
    pub(crate) async fn write_permit_with<T>(
        &self,
        connecting: impl Future<Output = sqlx::Result<T>>,
    ) -> sqlx::Result<(Option<Permit>, T)> {
        let permit = self.write_permit().await;
        let limit = if permit.is_some() {
            POOL_WAIT
        } else {
            Duration::MAX
        };
        let connected = tokio::time::timeout(limit, connecting).await;
        Ok((permit, connected.or(Err(sqlx::Error::PoolTimedOut))??))
    }

    /// Waits for `future`; `None` when the shutdown comes first.
    pub(crate) async fn unless_stopped<T>(&self, future: impl Future<Output = T>) -> Option<T> {
        tokio::select! {
            biased;
            () = self.stop.cancelled() => None,
            output = future => Some(output),
        }
    }

    /// Sleeps; `None` when the shutdown comes first.
    pub(crate) async fn sleep(&self, time: Duration) -> Option<()> {
        self.unless_stopped(tokio::time::sleep(time)).await
    }
}
