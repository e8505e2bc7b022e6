//! Writes the messages that were passed over. Their deliveries are acked after that, so a crash costs a row too many.

use inbox_core::InboxDatabase;

use crate::model::{Finished, Job, Retry, Status, Unrouted};
use crate::process::worker::{Jobs, Worker, statement, storing};
use crate::wait::Taken;

const KEEPING: &str = "keeping a message that was passed over";

/// How many share a commit.
const MOST: usize = 64;

/// Keeps a message, and those that wait behind it for the same.
pub(crate) async fn keep<Db: InboxDatabase>(
    worker: &mut Worker<'_, Db>,
    first: Taken<Job<Db>>,
) -> Jobs<Db> {
    let (queue, limit) = (&worker.cx.queue, first.group_limit.unwrap_or(MOST));
    let mut jobs = Jobs::from_buf([first]);
    while jobs.len() < limit
        && let Some(job) = queue.try_take_more(worker.number)
    {
        let is_passed_over = matches!(job.handler, Err(Unrouted::PassedOver(_)));
        if !(is_passed_over && job.is_fresh() && job.status == Status::Open) {
            queue.put_back(job);
            break;
        }
        jobs.push(job);
    }
    let outcome = match write(worker, &jobs).await {
        Ok(()) => Ok(Finished::Stored),
        Err(_) if jobs.len() > 1 => Err(Retry::ALONE),
        Err(retry) => Err(retry),
    };
    jobs.iter_mut().for_each(|job| job.record(outcome));
    jobs
}

async fn write<Db: InboxDatabase>(
    worker: &mut Worker<'_, Db>,
    jobs: &Jobs<Db>,
) -> Result<(), Retry> {
    let (cx, mut session) = (worker.cx, worker.session().await?);
    statement(KEEPING, session.begin(&cx.begin)).await?;
    for job in jobs {
        if let Err(Unrouted::PassedOver(by)) = &job.handler {
            let mut rows = session.passed_over();
            let keeping = rows.keep(by.consumer, &by.version, &job.route.source, &job.envelope);
            storing(cx, job, KEEPING, keeping).await?;
        }
    }
    worker.commit(session).await
}
