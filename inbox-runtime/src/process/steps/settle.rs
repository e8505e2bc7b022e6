//! Step 6, settle: a job is acked, handed back, or returns to the queue, at once or after a delay.
//!
//! After a crash here the broker delivers again, and the claim answers "duplicate".

use std::time::{Duration, Instant};

use inbox_core::InboxDatabase;

use crate::model::{Job, Retry, Status, Task};
use crate::process::worker::{Jobs, Worker, hand_back};

enum Next {
    /// Every consumer has finished.
    Ack,
    /// A task is due now: the same in another group, or the next consumer's.
    Requeue,
    /// It waits at its source.
    HandBack(Option<Duration>),
    /// It waits in memory, unsettled.
    Delay(Duration),
}

pub(crate) async fn settle<Db: InboxDatabase>(worker: &mut Worker<'_, Db>, jobs: Jobs<Db>) {
    let cx = worker.cx;
    let (mut requeued, mut handed_back) = (Vec::new(), Vec::new());
    for mut job in jobs {
        match next(&mut job, cx.settings.longest_delay_in_memory) {
            Next::Ack => worker.unacked.push(job.release()),
            Next::Requeue => requeued.push(job),
            Next::HandBack(delay) => handed_back.push((job.release(), delay)),
            Next::Delay(delay) => cx.delayed.push(job.release(), delay),
        }
    }
    while let Some(job) = requeued.pop() {
        cx.queue.put_back(job);
    }
    // Brokers come last, so that nothing in the queue waits for them.
    for (job, delay) in handed_back {
        hand_back(vec![job], delay).await;
    }
    worker.unacked.ack_if_durable().await;
}

fn next<Db: InboxDatabase>(job: &mut Job<Db>, longest_in_memory: Duration) -> Next {
    if job.advance_to_due_task() {
        return Next::Requeue;
    }
    let waiting = job.tasks.iter().filter_map(|task| match task.status {
        Status::Finished(_) => None,
        Status::Waiting { until, why } => Some((until, why)),
        Status::Open => Some((Instant::now(), Retry::Requeue)),
    });
    let Some(until) = waiting.clone().map(|(until, _)| until).min() else {
        return Next::Ack;
    };
    let delay = until.saturating_duration_since(Instant::now());
    let mut reasons = waiting.map(|(_, why)| why);
    if reasons.clone().any(|why| why == Retry::CutOff) {
        return Next::HandBack(None);
    }
    if reasons.all(|why| job.broker_can_delay(delay, why))
        && !job.tasks.iter().any(Task::has_unwritten_state)
    {
        return Next::HandBack(Some(delay));
    }
    match job.time_left() {
        Duration::ZERO => Next::HandBack(None),
        // A longer delay is waited in pieces, with a look at the delivery after each.
        left => Next::Delay(delay.min(left).min(longest_in_memory)),
    }
}
