//! The state that sources and workers share.

use std::num::NonZeroUsize;
use std::sync::Arc;

use inbox_core::{ConsumerName, MessageId};
use tokio::sync::mpsc::UnboundedSender;

use super::backlog::Backlog;
use super::job::Job;
use super::queue::{Delayed, InFlight, Queue};
use crate::db::InboxDatabase;
use crate::process::Context;

/// The key under which a message is processed exactly once.
pub(super) type Identity = (ConsumerName, MessageId);

pub(crate) struct Dispatcher<Db: InboxDatabase> {
    pub(crate) cx: Arc<Context<Db>>,
    pub(crate) prefetch: NonZeroUsize,
    pub(crate) queue: Arc<Queue<Job<Db>>>,
    pub(super) in_flight: Arc<InFlight<Identity, Job<Db>>>,
    pub(crate) delayed: Delayed<Job<Db>>,
    /// Leads to the task that stores messages. The prefetch of their sources bounds it.
    to_store: UnboundedSender<Job<Db>>,
    pub(crate) backlog: Backlog,
}

impl<Db: InboxDatabase> Dispatcher<Db> {
    pub(crate) fn new(
        cx: Arc<Context<Db>>,
        prefetch: NonZeroUsize,
        queue: Arc<Queue<Job<Db>>>,
        to_store: UnboundedSender<Job<Db>>,
        backlog: Backlog,
    ) -> Self {
        Self {
            in_flight: InFlight::new(Arc::clone(&queue)),
            delayed: Delayed::new(Arc::clone(&queue), cx.stop.clone()),
            cx,
            prefetch,
            queue,
            to_store,
            backlog,
        }
    }

    /// Sends a job to the workers, or to the task that stores messages.
    pub(super) fn submit(&self, job: Job<Db>) {
        if !job.is_to_be_stored() {
            self.queue.push(job);
        } else if let Err(after_the_shutdown) = self.to_store.send(job) {
            self.queue.push(after_the_shutdown.0);
        }
    }
}
