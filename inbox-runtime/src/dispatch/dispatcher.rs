//! The state that sources and workers share.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Instant;

use inbox_core::__internal::ConsumerName;
use inbox_core::MessageId;
use parking_lot::Mutex;
use tokio::sync::mpsc::UnboundedSender;
use tokio::sync::watch;
use tokio_util::task::TaskTracker;

use super::breaker::Breakers;
use super::due::DueWork;
use super::job::Job;
use super::queue::{Delayed, InFlight, Queue, Taken};
use crate::context::Context;
use crate::db::InboxDatabase;

/// The key under which a message is processed exactly once.
pub(crate) type Identity = (ConsumerName, MessageId);

type ToStore<Db> = UnboundedSender<Taken<Job<Db>>>;

pub(crate) struct Dispatcher<Db: InboxDatabase> {
    pub(crate) cx: Arc<Context<Db>>,
    pub(crate) queue: Arc<Queue<Job<Db>>>,
    pub(super) in_flight: Arc<InFlight<Identity, Job<Db>>>,
    pub(crate) delayed: Delayed<Taken<Job<Db>>>,
    /// The tasks in which finished jobs wait for the standbys.
    pub(crate) replicating: TaskTracker,
    /// Sends jobs to the task that stores messages. It is bounded by the prefetch of their sources.
    to_store: ToStore<Db>,
    pub(crate) due: DueWork,
    pub(crate) breakers: Breakers<Db>,
    pub(super) controls: Controls,
}

impl<Db: InboxDatabase> Dispatcher<Db> {
    pub(crate) fn new(
        cx: Arc<Context<Db>>,
        queue: Arc<Queue<Job<Db>>>,
        to_store: ToStore<Db>,
        due: DueWork,
        breakers: Breakers<Db>,
    ) -> Self {
        let resubmit = {
            let (queue, to_store) = (Arc::clone(&queue), to_store.clone());
            move |job| submit(&queue, &to_store, job)
        };
        Self {
            in_flight: InFlight::new(Arc::clone(&queue)),
            delayed: Delayed::new(resubmit, cx.stop.clone()),
            replicating: TaskTracker::new(),
            cx,
            queue,
            to_store,
            due,
            breakers,
            controls: Controls::default(),
        }
    }

    /// Sends a job to the workers, or to the task that stores messages.
    pub(super) fn submit(&self, job: Job<Db>) {
        submit(&self.queue, &self.to_store, Taken::new(job));
    }

    /// Sends a job to the task that stores messages.
    pub(super) fn store(&self, job: Taken<Job<Db>>) {
        store(&self.queue, &self.to_store, job);
    }
}

/// Sends a job to the task that stores messages if it needs no handler, and otherwise to the workers.
fn submit<Db: InboxDatabase>(queue: &Queue<Job<Db>>, to_store: &ToStore<Db>, job: Taken<Job<Db>>) {
    match job.skips_workers() {
        true => store(queue, to_store, job),
        false => queue.push_again(job),
    }
}

fn store<Db: InboxDatabase>(queue: &Queue<Job<Db>>, to_store: &ToStore<Db>, job: Taken<Job<Db>>) {
    if let Err(after_the_shutdown) = to_store.send(job) {
        queue.push_again(after_the_shutdown.0);
    }
}

/// The values that `controls.rs` takes from the consumers' records.
#[derive(Default)]
pub(super) struct Controls {
    /// The consumers that an operator has paused.
    pub(super) paused: watch::Sender<BTreeSet<String>>,
    /// When the query for the current values began.
    pub(super) read_at: Mutex<Option<Instant>>,
    /// Makes concurrent calls of `process` share one query.
    pub(super) reading: tokio::sync::Mutex<()>,
}
