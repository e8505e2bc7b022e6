//! Step 6, settle: a job is acked, handed back, or returns to the queue, at once or after a delay.
//!
//! After a crash here the broker delivers again, and the claim answers "duplicate".

use std::time::{Duration, Instant};

use inbox_core::Peer;

use crate::db::InboxDatabase;
use crate::model::{Job, Retry, Status};
use crate::process::worker::{Jobs, Worker, nack};
use crate::wait::backoff::{LASTING, PAUSED, PAUSED_IN_THE_DATABASE};

/// The longest delay for which a peer is kept waiting.
const LONGEST_ON_THE_LINE: Duration = Duration::from_secs(2);

enum Next {
    /// The delivery is acked when all its jobs have come here.
    Ack,
    /// It is due now, in another group.
    Requeue,
    /// It waits at its source.
    Nack(Option<Duration>),
    /// It waits in memory, unsettled.
    Delay(Duration),
}

pub(crate) async fn settle<Db: InboxDatabase>(worker: &mut Worker<'_, Db>, jobs: Jobs<Db>) {
    let cx = worker.cx;
    let (mut requeued, mut handed_back) = (Vec::new(), Vec::new());
    for job in jobs {
        match next(&job, cx.settings.retry.max_delay_in_memory) {
            Next::Ack => worker.unacked.push(job.release()),
            Next::Requeue => requeued.push(job),
            Next::Nack(delay) => handed_back.push((job.release(), delay)),
            Next::Delay(delay) => cx.delayed.push(job.release(), delay),
        }
    }
    while let Some(job) = requeued.pop() {
        cx.queue.put_back(job);
    }
    // Brokers come last, so that nothing in the queue waits for them.
    for (job, delay) in handed_back {
        nack(vec![job], delay).await;
    }
    worker.unacked.ack_if_durable().await;
}

fn next<Db: InboxDatabase>(job: &Job<Db>, max_in_memory: Duration) -> Next {
    let (until, why) = match job.status {
        Status::Finished => return Next::Ack,
        Status::Open => return Next::Requeue,
        Status::Waiting { until, why } => (until, why),
    };
    if matches!(why, Retry::CutOff | Retry::Refused) {
        return Next::Nack(None);
    }
    // Its time in hand keeps a paused consumer from racing through its backlog. Then it makes room for a good one.
    if why == Retry::Paused && job.receipt.stored.is_some() && job.receipt.at.elapsed() >= PAUSED {
        return Next::Nack(Some(PAUSED_IN_THE_DATABASE));
    }
    let delay = until.saturating_duration_since(Instant::now());
    // A request that is sent again knows nothing of earlier tries, so it would never find that a fault lasts.
    let is_probing = job.peer() != Peer::Broker
        && matches!(why, Retry::Infrastructure(_))
        && job.uncounted_tries < LASTING
        && delay <= LONGEST_ON_THE_LINE;
    if job.broker_can_delay(delay, why) && !job.has_unwritten_state() && !is_probing {
        return Next::Nack(Some(delay));
    }
    match job.time_left() {
        Duration::ZERO if why == Retry::Paused && job.must_be_acked() => Next::Requeue,
        Duration::ZERO => Next::Nack(None),
        // A longer delay is waited in pieces, with a look at the delivery after each.
        left => Next::Delay(delay.min(left).min(max_in_memory)),
    }
}
