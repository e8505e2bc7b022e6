//! The loop of a worker: gather a group, process it, settle its jobs.
//!
//! A worker is never aborted, because the shutdown waits for it.

use std::sync::Arc;
use std::time::Instant;

use futures_util::FutureExt as _;

use super::dispatcher::Dispatcher;
use super::gather::{JobGroup, Work, gather};
use super::job::Job;
use super::queue::Taken;
use super::settle::Settler;
use crate::context::SessionPurpose;
use crate::db::InboxDatabase;
use crate::process::{Group, GroupClaims, Lookahead, ToClaim, claims, process};

/// Works until the shutdown. Returns the number of handlers that the shutdown dropped.
pub(crate) async fn run_worker<Db: InboxDatabase>(
    dispatcher: Arc<Dispatcher<Db>>,
    number: usize,
) -> usize {
    let mut worker = Worker {
        dispatcher: &dispatcher,
        number,
        settler: Settler::new(&dispatcher, SessionPurpose::Worker),
        next: None,
    };
    while let Some(work) = worker.take_work().await {
        match work {
            Work::Group(mut group) => {
                let counters = Arc::clone(&group.subscriber.handler.counters);
                let _busy = counters.activity.occupy_worker();
                worker.run(&mut group).await;
                worker.settler.conn.release();
                worker.settler.settle(group.into_jobs()).await;
            }
            Work::Invalid(job, why) => worker.settler.settle_invalid(job, why).boxed().await,
            Work::Settle(job) => worker.settler.settle([job]).boxed().await,
        }
    }
    worker.settler.conn.aborted
}

struct Worker<'d, Db: InboxDatabase> {
    dispatcher: &'d Dispatcher<Db>,
    number: usize,
    settler: Settler<'d, Db>,
    /// The group that was reserved while the previous one committed.
    next: Option<JobGroup<Db>>,
}

impl<Db: InboxDatabase> Worker<'_, Db> {
    /// Gives each job of a group an outcome.
    async fn run(&mut self, group: &mut JobGroup<Db>) {
        let (handler, settler) = (&group.subscriber.handler, &mut self.settler);
        let first = &mut group.entries[0];
        let park_until = first.job.park_until.take();
        if let Some(delay) = park_until.and_then(|at| at.checked_duration_since(Instant::now())) {
            return settler.park(&mut first.job, &first.id, delay).boxed().await;
        }
        // If the consumer is paused, its source closes or its breaker opens while the group waits, `gather` must decide
        // again.
        let (dispatcher, must_run) = (self.dispatcher, first.job.has_pending_writes());
        let mut guard = dispatcher.breakers.guard(&first.job);
        if first.job.is_probe {
            guard = guard
                .unless_in_the_way(&mut settler.conn, &first.job)
                .boxed()
                .await;
        }
        let route = Arc::clone(&first.job.route);
        let is_stopped =
            || route.closed.is_cancelled() || dispatcher.is_paused(handler.spec.consumer);
        let may_start = &|| must_run || !(guard.has_opened() || is_stopped());
        let lookahead = &mut NextGroup {
            dispatcher,
            worker: self.number,
            next: &mut self.next,
        };
        let messages = group.entries.iter_mut();
        let messages = messages.map(|entry| (entry.job.message(), &entry.id));
        let permit = group.permit.take();
        let messages = Group::new(handler, messages, group.is_fresh, permit, may_start);
        let excuse = &|action| guard.excuse(action);
        let mut outcomes = process(&mut settler.conn, messages, lookahead, excuse).await;
        group.stop_before_lone_follower(&mut outcomes);
        for (entry, outcome) in group.entries.iter_mut().zip(outcomes) {
            if outcome.is_ok() || !entry.job.origin().is_follower() {
                settler.record(&mut entry.job, &entry.id, outcome).await;
            }
        }
    }

    /// Waits for work. Returns `None` at the shutdown.
    async fn take_work(&mut self) -> Option<Work<Db>> {
        if let Some(group) = self.next.take() {
            return Some(Work::Group(group));
        }
        loop {
            let job = self.take_job().await?;
            let mut work = gather(self.dispatcher, self.number, job);
            if let Some(Work::Group(group)) = &mut work
                && group.room_for_followers() > 0
            {
                group
                    .add_followers(self.dispatcher, &mut self.settler.conn)
                    .boxed()
                    .await;
            }
            match work {
                Some(Work::Group(mut group)) if group.lingers_until().is_some() => {
                    group.linger(self.dispatcher, self.number).await;
                    let consumer = group.subscriber.handler.spec.consumer;
                    if !self.dispatcher.is_paused(consumer) {
                        return Some(Work::Group(group));
                    }
                    // The pause began while the batch was filling up.
                    group.put_back(self.dispatcher);
                }
                Some(work) => return Some(work),
                None => {}
            }
        }
    }

    /// Waits for a job, without a session.
    async fn take_job(&mut self) -> Option<Taken<Job<Db>>> {
        let Dispatcher { cx, queue, .. } = self.dispatcher;
        self.settler.conn.release();
        if cx.stop.is_cancelled() {
            return None;
        }
        if let Some(job) = queue.try_take(self.number) {
            return Some(job);
        }
        cx.unless_stopped(queue.take(self.number)).await
    }
}

/// Reserves a worker's next group while the current one commits.
struct NextGroup<'w, Db: InboxDatabase> {
    dispatcher: &'w Dispatcher<Db>,
    worker: usize,
    next: &'w mut Option<JobGroup<Db>>,
}

impl<Db: InboxDatabase> Lookahead for NextGroup<'_, Db> {
    fn reserve(&mut self) -> Option<GroupClaims<'_>> {
        let Dispatcher { cx, queue, .. } = self.dispatcher;
        let job = queue.try_take(self.worker)?;
        // It must not be stored before the current group, which may have its key, has committed.
        if job.is_to_be_stored() {
            queue.put_back(job);
            return None;
        }
        let mut next = match gather(self.dispatcher, self.worker, job)? {
            Work::Group(next) => next,
            Work::Invalid(job, _) | Work::Settle(job) => {
                queue.put_back(job);
                return None;
            }
        };
        let spec = &next.subscriber.handler.spec;
        let is_complete = next.lingers_until().is_none() && next.room_for_followers() == 0;
        if next.is_fresh && is_complete && !spec.has_steps {
            next.permit = cx.exclusive_among(spec.mode).try_shared();
        }
        if next.permit.is_none() {
            next.put_back(self.dispatcher);
            return None;
        }
        let next = &*self.next.insert(next);
        let (handler, entries) = (&next.subscriber.handler, next.entries.iter());
        let messages = entries.map(|entry| {
            let key = handler.key(&entry.id, entry.job.created_at());
            ToClaim {
                key,
                content: entry.job.received.content(),
                origin: entry.job.origin(),
                order: &entry.job.progress.order,
            }
        });
        Some(claims(cx, handler, messages, next.is_fresh))
    }

    fn cancel(&mut self) {
        if let Some(next) = self.next.take() {
            next.put_back(self.dispatcher);
        }
    }
}
