//! The state that sources and workers share.

use std::collections::BTreeSet;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Instant;

use inbox_core::__internal::ConsumerName;
use inbox_core::MessageId;
use tokio::sync::mpsc::UnboundedSender;
use tokio::sync::watch;
use tokio_util::task::TaskTracker;

use super::backlog::Backlog;
use super::breaker::Breakers;
use super::job::Job;
use super::queue::{Delayed, InFlight, Queue};
use crate::context::Context;
use crate::db::InboxDatabase;

/// The key under which a message is processed exactly once.
pub(crate) type Identity = (ConsumerName, MessageId);

pub(crate) struct Dispatcher<Db: InboxDatabase> {
    pub(crate) cx: Arc<Context<Db>>,
    pub(crate) queue: Arc<Queue<Job<Db>>>,
    pub(super) in_flight: Arc<InFlight<Identity, Job<Db>>>,
    pub(crate) delayed: Delayed<Job<Db>>,
    /// The tasks in which finished jobs wait for the standbys.
    pub(crate) replicating: TaskTracker,
    /// Sends jobs to the task that stores messages. It is bounded by the prefetch of their sources.
    to_store: UnboundedSender<Job<Db>>,
    pub(crate) backlog: Backlog,
    pub(crate) breakers: Breakers<Db>,
    pub(super) controls: Controls,
}

impl<Db: InboxDatabase> Dispatcher<Db> {
    pub(crate) fn new(
        cx: Arc<Context<Db>>,
        queue: Arc<Queue<Job<Db>>>,
        to_store: UnboundedSender<Job<Db>>,
        backlog: Backlog,
        breakers: Breakers<Db>,
    ) -> Self {
        let resubmit = {
            let (queue, to_store) = (Arc::clone(&queue), to_store.clone());
            move |job: Job<Db>| submit(&queue, &to_store, job)
        };
        Self {
            in_flight: InFlight::new(Arc::clone(&queue)),
            delayed: Delayed::new(resubmit, cx.stop.clone()),
            replicating: TaskTracker::new(),
            cx,
            queue,
            to_store,
            backlog,
            breakers,
            controls: Controls::default(),
        }
    }

    /// Sends a job to the workers, or to the task that stores messages.
    pub(super) fn submit(&self, job: Job<Db>) {
        submit(&self.queue, &self.to_store, job);
    }

    /// Sends a job to the task that stores messages.
    pub(super) fn store(&self, job: Job<Db>) {
        store(&self.queue, &self.to_store, job);
    }
}

fn submit<Db: InboxDatabase>(
    queue: &Queue<Job<Db>>,
    to_store: &UnboundedSender<Job<Db>>,
    mut job: Job<Db>,
) {
    if job.skips_workers() {
        return store(queue, to_store, job);
    }
    // The key's later jobs wait until this one is ahead of them again.
    let _hold = job.hold.take();
    queue.push(job);
}

fn store<Db: InboxDatabase>(
    queue: &Queue<Job<Db>>,
    to_store: &UnboundedSender<Job<Db>>,
    job: Job<Db>,
) {
    if let Err(after_the_shutdown) = to_store.send(job) {
        queue.push(after_the_shutdown.0);
    }
}

/// The values that `controls.rs` takes from the consumers' records.
#[derive(Default)]
pub(super) struct Controls {
    /// The consumers that an operator has paused.
    pub(super) paused: watch::Sender<BTreeSet<String>>,
    /// When the query for the current values began.
    read_at: Mutex<Option<Instant>>,
    /// Makes concurrent calls of `process` share one query.
    pub(super) reading: tokio::sync::Mutex<()>,
}

impl Controls {
    pub(super) fn read_at(&self) -> MutexGuard<'_, Option<Instant>> {
        self.read_at.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
