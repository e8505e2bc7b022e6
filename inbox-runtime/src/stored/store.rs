//! Stores incoming messages, in one transaction for each consumer. It also dead-letters the deliveries that no handler
//! can take, in either mode, so that they do not fill the prefetch while the workers are busy. An inline message comes
//! here if it is parked with its ordering key, and so does any that is kept for an absent consumer.
//!
//! The task is never dropped. After a crash, the broker redelivers the unacked messages, and those that were already
//! stored are recognized as duplicates.

use std::sync::Arc;
use std::time::Instant;

use futures_util::FutureExt as _;
use inbox_core::__internal::ErrorClass;
use indexmap::IndexMap;
use tokio::sync::mpsc::UnboundedReceiver;

use super::arrivals::{Arrival, Arrivals, Placement};
use super::keep;
use crate::backoff::PERSISTENT_AFTER;
use crate::connection::{STATEMENT_LIMIT, with_timeout};
use crate::context::{Context, SessionPurpose};
use crate::db::{InboxDatabase, Position, Session, StoreOutcome, is_locked_out};
use crate::dispatch::Dispatcher;
use crate::dispatch::{Job, JobState, Settler, Taken};
use crate::observe::FailPoint;
use crate::process::{
    self, Cause, Connection, Fault, Finished, Retry, finish_unstored, infrastructure, not_stored,
};

const STORING: &str = "storing the message";

/// By consumer.
type Queues<Db> = IndexMap<String, Arrivals<Db>>;

/// Runs until the shutdown. Jobs that are not stored by then go to the queue, and are nacked from there.
pub(crate) async fn run_store<Db: InboxDatabase>(
    dispatcher: Arc<Dispatcher<Db>>,
    mut arrivals: UnboundedReceiver<Taken<Job<Db>>>,
) {
    let _when_it_panics = dispatcher.cx.stop.clone().drop_guard();
    let settler = &mut Settler::new(&dispatcher, SessionPurpose::Storing);
    // In the order of the lanes. Absent consumers are added at the end.
    let lanes = dispatcher.due.lanes.iter();
    let mut queues = Queues::from_iter(lanes.map(|it| (it.name().to_owned(), Arrivals::new())));
    let mut arrived = None;
    while let Some(permit) = dispatcher
        .cx
        .unless_stopped(dispatcher.cx.write_permit())
        .await
    {
        // Later arrivals wait for the next turn, so that a flood of invalid messages does not keep others unstored.
        for _ in 0..=arrivals.len() {
            let Some(job) = arrived.take().or_else(|| arrivals.try_recv().ok()) else {
                break;
            };
            enqueue(settler, &mut queues, job).await;
        }
        // Consumers take turns, so that one whose lock is taken does not starve the others.
        let mut may_have_more = false;
        for queue in queues.values_mut() {
            let mut batch = queue.next_batch();
            if !batch.is_empty() {
                store(settler, &mut batch).await;
                queue.put_back(batch);
                may_have_more |= !queue.is_empty();
            }
        }
        // Without a stored handler, the pool has no connection reserved for this task.
        if !dispatcher.due.has_stored() {
            settler.conn.return_to_pool();
        }
        settler.conn.release();
        drop(permit);
        if !may_have_more {
            let next_try = queues.values().filter_map(Arrivals::next_try).min();
            arrived = dispatcher
                .cx
                .unless_stopped(next(&mut arrivals, next_try))
                .await
                .flatten();
        }
    }
    arrivals.close();
    let queued = queues.into_values().flat_map(Arrivals::into_jobs);
    queued
        .chain(arrived)
        .for_each(|job| dispatcher.queue.push_again(job));
    while let Some(job) = arrivals.recv().await {
        dispatcher.queue.push_again(job);
    }
}

/// Waits for the next arrival, but not beyond the next try.
async fn next<Db: InboxDatabase>(
    arrivals: &mut UnboundedReceiver<Taken<Job<Db>>>,
    next_try: Option<Instant>,
) -> Option<Taken<Job<Db>>> {
    match next_try {
        Some(until) => tokio::time::timeout_at(until.into(), arrivals.recv())
            .await
            .ok()?,
        None => arrivals.recv().await,
    }
}

/// Queues a job to be stored, or settles it if it is invalid.
async fn enqueue<Db: InboxDatabase>(
    settler: &mut Settler<'_, Db>,
    queues: &mut Queues<Db>,
    mut job: Taken<Job<Db>>,
) {
    match Placement::of(&job) {
        Ok(placement) => {
            let queue = match job.target.subscriber() {
                Some(subscriber) => &mut queues[subscriber.lane],
                None => {
                    let consumer = job.target.consumer().unwrap_or_default();
                    queues
                        .entry(consumer.to_owned())
                        .or_insert_with(Arrivals::new)
                }
            };
            queue.push(job, placement);
        }
        Err(_) if !job.start() => {}
        Err(_) if job.target.absent().is_some() => {
            if job.check_due() {
                let outcome = keep::unidentified(&mut settler.conn, &mut job)
                    .boxed()
                    .await;
                job.record(None, outcome);
            }
            settler.settle([job]).await;
        }
        Err(why) if job.check_due() && settler.dispatcher.breakers.admit(&mut job) => {
            settler.settle_invalid(job, why).await;
        }
        Err(_) => settler.settle([job]).await,
    }
}

/// Stores a batch, then acks and removes the finished jobs. A failed batch is retried in halves.
async fn store<Db: InboxDatabase>(settler: &mut Settler<'_, Db>, batch: &mut Vec<Arrival<Db>>) {
    let (dispatcher, count) = (settler.dispatcher, batch.len());
    let lane = dispatcher.due.lane(batch[0].key().consumer);
    let cursor = lane.map(|it| &it.new.cursor);
    let reached = cursor.map_or(Position::START, |it| it.reached());
    let results = transact(&mut settler.conn, batch, reached).await;
    // Leases may have passed the new rows before they were committed.
    cursor.inspect(|it| it.rewind(reached));
    for (position, arrival) in batch.iter_mut().enumerate() {
        let outcome = match results.as_ref().map(|results| results[position]) {
            Ok(StoreOutcome::Stored) => {
                dispatcher
                    .cx
                    .hook
                    .reach(FailPoint::AfterStore, arrival.placement.id.as_str());
                if arrival.placement.not_before.is_some() {
                    dispatcher.due.scheduled.notify_one();
                } else if let Some(retry) = arrival.job.parked_retry() {
                    dispatcher.due.record_delayed(retry.delay.time);
                }
                Ok(
                    match arrival.placement.is_parked && arrival.job.target.absent().is_none() {
                        true => Finished::Parked,
                        false => Finished::Stored,
                    },
                )
            }
            Ok(found) => match (arrival.job.target.subscriber().cloned(), found) {
                (Some(subscriber), _) => {
                    let (conn, message) = (&mut settler.conn, arrival.job.message());
                    finish_unstored(
                        conn,
                        &subscriber.handler,
                        message,
                        &arrival.placement.id,
                        found,
                    )
                    .await
                }
                (None, StoreOutcome::Copy | StoreOutcome::CopyOfDeadLetter) => {
                    Ok(Finished::Duplicate)
                }
                (None, _) => {
                    keep::unidentified(&mut settler.conn, &mut arrival.job)
                        .boxed()
                        .await
                }
            },
            Err(_) if count > 1 => Err(Retry::new(Cause::Regroup(count.div_ceil(2)))),
            Err(retry) => Err(*retry),
        };
        settler
            .record(&mut arrival.job, &arrival.placement.id, outcome)
            .await;
    }
    // Also for duplicates, which our own in-doubt commit may have stored.
    if results.is_ok() {
        dispatcher.due.record_stored(batch[0].key().consumer);
    }
    let finished = batch.extract_if(.., |arrival| {
        matches!(arrival.job.state, JobState::Finished(_))
    });
    let finished = Vec::from_iter(finished.map(|arrival| arrival.job));
    settler.settle(finished).await;
}

/// Stores a batch in one transaction, and returns the outcome of each message.
async fn transact<Db: InboxDatabase>(
    conn: &mut Connection<'_, Db>,
    batch: &mut [Arrival<Db>],
    reached: Position,
) -> Result<Vec<StoreOutcome>, Retry> {
    let cx = conn.cx;
    let mut session = conn.session().await?;
    let limit = cx.settings.claim_timeout + STATEMENT_LIMIT;
    let error = match with_timeout(limit, STORING, insert(cx, &mut session, batch, reached)).await {
        Ok(results) => {
            let has_found = results.iter().any(|it| *it != StoreOutcome::Stored);
            return conn.commit_with(session, has_found).await.and(Ok(results));
        }
        Err(error) => error,
    };
    // The next try finds a copy, so a violation that keeps coming back has another cause.
    let met_a_copy = batch[0].job.progress.conflicts < PERSISTENT_AFTER
        && error
            .as_database_error()
            .is_some_and(|error| error.is_unique_violation());
    let class = Db::classify(&error);
    if met_a_copy || class == ErrorClass::Transient {
        conn.roll_back(session).await;
        return Err(Retry::new(Cause::Fault(Fault::Conflict)));
    }
    Err(match batch {
        [alone] if class == ErrorClass::InboxTable => {
            not_stored(&alone.job.message(), STORING, &error)
        }
        // The first failure may only mean that an idle connection was lost.
        [alone] if alone.job.progress.uncounted_tries > 0 && !is_locked_out::<Db>(&error) => {
            not_stored(&alone.job.message(), STORING, &error)
        }
        _ => infrastructure(STORING, &error),
    })
}

async fn insert<Db: InboxDatabase>(
    cx: &Context<Db>,
    session: &mut Session<Db>,
    batch: &[Arrival<Db>],
    reached: Position,
) -> sqlx::Result<Vec<StoreOutcome>> {
    session.begin(&cx.begin).await?;
    let results = if batch.iter().any(|it| it.job.target.absent().is_some()) {
        keep::store(cx, session, batch, reached).boxed().await?
    } else {
        let received = Vec::from_iter(batch.iter().map(Arrival::received));
        process::store(cx, session, batch[0].key().consumer, &received, reached).await?
    };
    for arrival in batch {
        cx.hook
            .reach(FailPoint::BeforeStore, arrival.placement.id.as_str());
    }
    Ok(results)
}
