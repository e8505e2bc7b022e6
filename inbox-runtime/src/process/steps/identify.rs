//! Step 1, identify: takes jobs from the queue, finds their ids and forms a group. A crash here has written nothing.

use std::sync::Arc;
use std::time::Instant;

use inbox_core::MessageId;
use smallvec::SmallVec;

use crate::db::InboxDatabase;
use crate::model::{Context, Job, Registered, Status, Unrouted};
use crate::process::worker::{Group, Member, Refusal, State, Worker};
use crate::wait::Taken;

/// What a worker does next.
pub(crate) enum Work<Db: InboxDatabase> {
    Group(Group<Db>),
    /// It becomes a dead letter.
    Refused(Taken<Job<Db>>, Refusal),
    /// Its type is ignored, or it still waits.
    NotDue(Taken<Job<Db>>),
}

/// Waits for work; `None` at the shutdown.
pub(crate) async fn identify<Db: InboxDatabase>(worker: &mut Worker<'_, Db>) -> Option<Work<Db>> {
    if let Some(group) = worker.next.take() {
        return Some(Work::Group(group));
    }
    loop {
        let job = worker.take_job().await?;
        if let Some(mut work) = gather(worker.cx, worker.number, job) {
            if let Work::Group(group) = &mut work {
                linger(worker.cx, worker.number, group).await;
            }
            return Some(work);
        }
    }
}

/// The group of a job and of those behind it that fit. `None`: the job is void, or waits elsewhere.
pub(super) fn gather<Db: InboxDatabase>(
    cx: &Context<Db>,
    worker: usize,
    mut job: Taken<Job<Db>>,
) -> Option<Work<Db>> {
    if job.is_revoked() {
        return None;
    }
    if !job.take_turn() {
        return Some(Work::NotDue(job));
    }
    if job.is_to_be_stored() {
        cx.submit(job.release());
        return None;
    }
    let handler = match job.handler.clone() {
        Ok(handler) => handler,
        Err(Unrouted::Refused(why)) => return Some(Work::Refused(job, Refusal::NoHandler(why))),
        Err(Unrouted::Ignored) => return Some(Work::NotDue(job)),
    };
    let id = match job.id(handler.spec.id) {
        Ok(id) => id,
        Err(problem) => return Some(Work::Refused(job, Refusal::NoId(problem))),
    };
    let mut group = Group {
        is_fresh: job.is_fresh(),
        limit: limit(cx, &handler, &job),
        members: SmallVec::from_buf([enter(cx, &handler, id, job)?]),
        handler,
        permit: None,
        begun: Instant::now(),
    };
    fill(cx, worker, &mut group);
    Some(Work::Group(group))
}

/// How many messages the group of this job may have.
fn limit<Db: InboxDatabase>(cx: &Context<Db>, handler: &Registered<Db>, job: &Job<Db>) -> usize {
    let batch = handler.spec.batch.map(|batch| batch.max);
    job.group_limit.or(batch).unwrap_or_else(|| {
        let fair_share = cx.queue.fair_share(handler.lane);
        let is_ordered = job.ordering_key.is_some();
        handler.sharing.limit(is_ordered).min(fair_share)
    })
}

fn fill<Db: InboxDatabase>(cx: &Context<Db>, worker: usize, group: &mut Group<Db>) {
    while group.members.len() < group.limit
        && let Some(job) = cx.queue.try_take_more(worker)
    {
        offer(cx, group, job);
    }
}

/// Adds a job to the group. One that does not fit closes the group and stays in the queue, for whoever is idle.
fn offer<Db: InboxDatabase>(cx: &Context<Db>, group: &mut Group<Db>, job: Taken<Job<Db>>) {
    let (handler, first) = (&group.handler, &group.members[0].job);
    let limit = job.group_limit.unwrap_or(usize::MAX).min(group.limit);
    let fits = group.members.len() < limit
        && job.status == Status::Open
        && matches!(&job.handler, Ok(own) if Arc::ptr_eq(own, handler))
        && (job.ordering_key.is_some() == first.ordering_key.is_some()
            || handler.spec.batch.is_some())
        && !job.is_to_be_stored()
        && !job.is_revoked();
    if fits && let Ok(id) = job.id(handler.spec.id) {
        group.limit = limit;
        group.is_fresh &= job.is_fresh();
        group.members.extend(enter(cx, handler, id, job));
    } else {
        group.limit = group.members.len();
        cx.queue.put_back(job);
    }
}

/// Marks a message as in flight. `None`: a copy of it is, and the job waits for that without holding anything.
fn enter<Db: InboxDatabase>(
    cx: &Context<Db>,
    handler: &Registered<Db>,
    id: MessageId,
    job: Taken<Job<Db>>,
) -> Option<Member<Db>> {
    let identity = (handler.consumer.clone(), id.clone());
    let (job, guard) = cx.in_flight.enter(identity, job)?;
    Some(Member {
        job,
        id,
        state: State::Unclaimed,
        _in_flight: guard,
    })
}

/// Lets a batch fill up for as long as its handler says. Nothing is claimed meanwhile.
async fn linger<Db: InboxDatabase>(cx: &Context<Db>, worker: usize, group: &mut Group<Db>) {
    while let Some(until) = lingers_until(group) {
        let taking = tokio::time::timeout_at(until.into(), cx.queue.take_more(worker));
        match cx.unless_stopped(taking).await {
            Some(Ok(Some(job))) => offer(cx, group, job),
            // What came under this worker's ordering keys may have woken another.
            _ => return fill(cx, worker, group),
        }
    }
}

/// Until when a batch that is not full waits for more.
pub(super) fn lingers_until<Db: InboxDatabase>(group: &Group<Db>) -> Option<Instant> {
    let linger = group.handler.spec.batch?.linger;
    let waits = !linger.is_zero() && group.is_fresh && group.members.len() < group.limit;
    waits.then(|| group.members[0].job.receipt.at + linger)
}
