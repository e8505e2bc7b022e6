//! Writes the messages that were passed over. Their deliveries are acked after that, so a crash costs a row too many.

use inbox_core::{Envelope, InboxDatabase, Passed};

use crate::connection::{MOST_BYTES_PER_INSERT, MOST_PER_INSERT};
use crate::model::{Finished, Job, Retry, Unrouted};
use crate::process::worker::{Jobs, Worker, record, storing};
use crate::wait::Taken;

const KEEPING: &str = "keeping a message that was passed over";

/// Keeps a message, and those that wait behind it for the same.
pub(crate) async fn keep<Db: InboxDatabase>(
    worker: &mut Worker<'_, Db>,
    first: Taken<Job<Db>>,
) -> Jobs<Db> {
    let (queue, limit) = (
        &worker.cx.queue,
        first.group_limit.unwrap_or(MOST_PER_INSERT),
    );
    let mut bytes = first.envelope.payload.len();
    let mut jobs = Jobs::from_buf([first]);
    while jobs.len() < limit
        && let Some(job) = queue.try_take_more(worker.number)
    {
        bytes += job.envelope.payload.len();
        if passed(&job).is_none() || !job.is_fresh() || bytes > MOST_BYTES_PER_INSERT {
            queue.put_back(job);
            break;
        }
        jobs.push(job);
    }
    let outcome = match write(worker, &jobs).await {
        Ok(()) => Ok(Finished::Kept),
        Err(_) if jobs.len() > 1 => Err(Retry::ALONE),
        Err(retry) => Err(retry),
    };
    jobs.iter_mut().for_each(|job| record(job, None, outcome));
    jobs
}

async fn write<Db: InboxDatabase>(
    worker: &mut Worker<'_, Db>,
    jobs: &Jobs<Db>,
) -> Result<(), Retry> {
    let messages = Vec::from_iter(jobs.iter().filter_map(|job| passed(job)));
    let (cx, _turn) = (worker.cx, worker.cx.turn_to_write().await);
    let mut session = worker.open_transaction().await?;
    storing(cx, &jobs[0], KEEPING, session.passed_over().keep(&messages)).await?;
    worker.commit(session).await
}

fn passed<Db: InboxDatabase>(job: &Job<Db>) -> Option<(&Passed, &Envelope)> {
    match &job.handler {
        Err(Unrouted::PassedOver(passed)) => Some((passed, &job.envelope)),
        _ => None,
    }
}
