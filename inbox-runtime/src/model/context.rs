//! What all parts of one running inbox share.

use std::num::NonZeroUsize;
use std::sync::Arc;
use std::time::Duration;

use inbox_core::{ConsumerName, InboxDatabase, Layout, MessageId, StateMap};
use sqlx::Pool;
use tokio::sync::Notify;
use tokio_util::sync::CancellationToken;

use super::job::Job;
use super::settings::Settings;
use crate::observe::{Clock, Monitor, StepHook};
use crate::wait::{Delayed, Exclusive, InFlight, Queue};

/// What is processed exactly once.
pub(crate) type Identity = (ConsumerName, MessageId);

pub(crate) struct Context<Db: InboxDatabase> {
    pub(crate) settings: Settings,
    pub(crate) concurrency: NonZeroUsize,
    pub(crate) prefetch: NonZeroUsize,
    pub(crate) lease: Duration,
    pub(crate) state: StateMap,

    pub(crate) pool: Pool<Db>,
    pub(crate) layout: Arc<Layout<Db>>,
    /// The text that begins a transaction in which no handler runs.
    pub(crate) begin: Arc<str>,

    pub(crate) queue: Arc<Queue<Job<Db>>>,
    pub(crate) in_flight: Arc<InFlight<Identity, Job<Db>>>,
    pub(crate) delayed: Delayed<Job<Db>>,
    pub(crate) exclusive: Exclusive,
    /// A message was parked.
    pub(crate) parked: Notify,

    pub(crate) clock: Clock,
    pub(crate) monitor: Monitor,
    pub(crate) hook: StepHook,

    /// The shutdown has begun: no transaction starts any more.
    pub(crate) stop: CancellationToken,
    /// The grace period is over: handlers that still run are dropped.
    pub(crate) cut_off: CancellationToken,
}

impl<Db: InboxDatabase> Context<Db> {
    /// Waits for `future`; `None` when the shutdown comes first.
    pub(crate) async fn unless_stopped<T>(&self, future: impl Future<Output = T>) -> Option<T> {
        tokio::select! {
            biased;
            () = self.stop.cancelled() => None,
            output = future => Some(output),
        }
    }

    /// Sleeps; `None` when the shutdown comes first.
    pub(crate) async fn pause(&self, pause: Duration) -> Option<()> {
        self.unless_stopped(tokio::time::sleep(pause)).await
    }
}
