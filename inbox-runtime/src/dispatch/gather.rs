//! Takes jobs from the queue and forms a group. Nothing is written here.

use std::sync::Arc;
use std::time::Instant;

use inbox_core::MessageId;
use smallvec::SmallVec;

use super::dispatcher::{Dispatcher, Identity};
use super::job::{Job, JobState};
use super::order;
use super::queue::{InFlightGuard, Ordered as _, Taken};
use super::wait::Wait;
use crate::context::Permit;
use crate::db::InboxDatabase;
use crate::process::Invalid;
use crate::routing::Subscriber;

/// A worker's next unit of work.
pub(super) enum Work<Db: InboxDatabase> {
    Group(JobGroup<Db>),
    Invalid(Taken<Job<Db>>, Invalid),
    /// The job is not due, or is deferred.
    Settle(Taken<Job<Db>>),
}

/// The jobs of one handler and one tenant that will share a transaction.
pub(super) struct JobGroup<Db: InboxDatabase> {
    pub(super) subscriber: Arc<Subscriber<Db>>,
    /// At least one, in order of arrival.
    pub(super) entries: SmallVec<Entry<Db>, 1>,
    limit: usize,
    /// Whether all the jobs are fresh.
    pub(super) is_fresh: bool,
    pub(super) permit: Option<Permit>,
}

pub(super) struct Entry<Db: InboxDatabase> {
    pub(super) job: Taken<Job<Db>>,
    pub(super) id: MessageId,
    _in_flight: InFlightGuard<Identity, Job<Db>>,
}

impl<Db: InboxDatabase> Entry<Db> {
    pub(super) const fn new(
        job: Taken<Job<Db>>,
        id: MessageId,
        in_flight: InFlightGuard<Identity, Job<Db>>,
    ) -> Self {
        Self {
            job,
            id,
            _in_flight: in_flight,
        }
    }
}

/// Groups a job with those behind it that fit. Returns `None` if the job is revoked, or now waits elsewhere.
pub(super) fn gather<Db: InboxDatabase>(
    dispatcher: &Dispatcher<Db>,
    worker: usize,
    mut job: Taken<Job<Db>>,
) -> Option<Work<Db>> {
    if !order::start(&job) {
        return None;
    }
    if !job.check_due() {
        return Some(Work::Settle(job));
    }
    let is_closed = job.route.closed.is_cancelled();
    if job.is_to_be_stored() && !(is_closed && job.shares_order_with_inline()) {
        order::store(dispatcher, job);
        return None;
    }
    if job.is_to_be_stored() || !job.has_pending_writes() {
        if is_closed
            || matches!(job.target.handler(), Some(it) if dispatcher.is_paused(it.spec.consumer))
        {
            job.state = JobState::Deferred(Wait::Source(None));
            return Some(Work::Settle(job));
        }
        if !dispatcher.breakers.admit(&mut job) {
            return Some(Work::Settle(job));
        }
    }
    let (subscriber, id) = match job.target.taker() {
        Ok(taker) => taker,
        Err(why) => return Some(Work::Invalid(job, why)),
    };
    let mut group = JobGroup {
        is_fresh: job.is_fresh(),
        limit: limit(dispatcher, &subscriber, &job),
        entries: SmallVec::inline([enter(dispatcher, &subscriber, id, job)?]),
        subscriber,
        permit: None,
    };
    group.fill(dispatcher, worker);
    Some(Work::Group(group))
}

/// Returns the maximum size of this job's group.
fn limit<Db: InboxDatabase>(
    dispatcher: &Dispatcher<Db>,
    subscriber: &Subscriber<Db>,
    job: &Job<Db>,
) -> usize {
    let handler = &subscriber.handler;
    let max = match (handler.spec.batch, handler.sharing.limit()) {
        (Some(batch), _) => batch.max,
        (None, 1) => 1,
        (None, shared) => shared.min(dispatcher.queue.fair_share(subscriber.lane)),
    };
    job.group_limit.map_or(max, |limit| limit.min(max))
}

/// Marks a message as in flight. Returns `None` if a copy is in flight; the job then returns to the queue after it.
fn enter<Db: InboxDatabase>(
    dispatcher: &Dispatcher<Db>,
    subscriber: &Subscriber<Db>,
    id: MessageId,
    job: Taken<Job<Db>>,
) -> Option<Entry<Db>> {
    let identity = (subscriber.handler.consumer.clone(), id.clone());
    let (job, guard) = dispatcher.in_flight.enter(identity, job)?;
    Some(Entry::new(job, id, guard))
}

impl<Db: InboxDatabase> JobGroup<Db> {
    pub(super) fn tenant(&self) -> Option<&str> {
        self.entries[0].id.tenant()
    }

    fn fill(&mut self, dispatcher: &Dispatcher<Db>, worker: usize) {
        while self.entries.len() < self.limit
            && let Some(job) = dispatcher.queue.try_take_more(worker, self.tenant())
        {
            self.offer(dispatcher, job);
        }
    }

    /// Adds a job. A job that does not fit closes the group, and stays in the queue for an idle worker.
    fn offer(&mut self, dispatcher: &Dispatcher<Db>, job: Taken<Job<Db>>) {
        let limit = job.group_limit.unwrap_or(usize::MAX).min(self.limit);
        let fits = self.entries.len() < limit
            && job.state == JobState::Ready
            && matches!(job.target.subscriber(), Some(own) if Arc::ptr_eq(own, &self.subscriber))
            && job.tenant() == self.tenant()
            && !job.is_to_be_stored();
        if fits
            && job.start()
            && let Some(id) = job.target.id().cloned()
        {
            self.limit = limit;
            self.is_fresh &= job.is_fresh();
            let entry = enter(dispatcher, &self.subscriber, id, job);
            self.entries.extend(entry);
        } else {
            self.limit = self.entries.len();
            dispatcher.queue.put_back(job);
        }
    }

    /// Waits for a batch to fill up, for as long as its handler allows. Nothing is claimed meanwhile.
    pub(super) async fn linger(&mut self, dispatcher: &Dispatcher<Db>, worker: usize) {
        while let Some(until) = self.lingers_until() {
            let more = dispatcher.queue.take_more(worker, self.tenant());
            let taking = tokio::time::timeout_at(until.into(), more);
            match dispatcher.cx.unless_stopped(taking).await {
                Some(Ok(Some(job))) => self.offer(dispatcher, job),
                // A job under one of this worker's ordering keys may have woken another worker instead.
                _ => return self.fill(dispatcher, worker),
            }
        }
    }

    /// Returns the time until which an incomplete batch waits for more jobs.
    pub(super) fn lingers_until(&self) -> Option<Instant> {
        let linger = self.subscriber.handler.spec.batch?.linger;
        let waits = !linger.is_zero() && self.is_fresh && self.entries.len() < self.limit;
        waits.then(|| self.entries[0].job.receipt.at + linger)
    }

    /// Returns the jobs, which are then no longer in flight. Unfinished followers are dropped. The others come first,
    /// because the end of its head advances a key.
    pub(super) fn into_jobs(mut self) -> SmallVec<Taken<Job<Db>>, 1> {
        if self.entries.len() > 1 {
            self.entries.retain(|it| {
                !it.job.origin().is_follower() || matches!(it.job.state, JobState::Finished(_))
            });
            self.entries
                .sort_by_key(|it| !it.job.origin().is_follower());
        }
        self.entries.into_iter().map(|entry| entry.job).collect()
    }

    /// Returns the jobs to their positions in the queue.
    pub(super) fn put_back(self, dispatcher: &Dispatcher<Db>) {
        for job in self.into_jobs().into_iter().rev() {
            dispatcher.queue.put_back(job);
        }
    }
}
