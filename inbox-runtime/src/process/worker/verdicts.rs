//! Sends verdicts to the source of a delivery. Its last job does, and that consumes it, so each is settled once.

use std::panic::AssertUnwindSafe;
use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt as _;
use inbox_core::{Disposition, Settle, SettleToken};
use smallvec::SmallVec;

use crate::db::InboxDatabase;
use crate::model::{Context, Job, Receipt, Route};
use crate::observe::Step;

/// How long a worker waits for the broker's answer.
const SETTLE_LIMIT: Duration = Duration::from_secs(10);

/// Deliveries whose last job has ended.
type Closed<Db> = SmallVec<[(Arc<Route<Db>>, Receipt, Disposition); 1]>;

/// Acks and removes all `jobs`.
pub(super) async fn ack<Db: InboxDatabase>(cx: &Context<Db>, jobs: &mut Vec<Job<Db>>) {
    let closed = jobs.drain(..).filter_map(|mut job| {
        send_reply(&mut job);
        let (receipt, verdict) = job.receipt.close(Disposition::Ack)?;
        if verdict == Disposition::Ack {
            let id = job.envelope.id.as_deref().unwrap_or_default();
            cx.hook.reach(Step::BeforeAck, id);
        }
        Some((job.route, receipt, verdict))
    });
    let closed = closed.collect();
    settle_all(closed).await;
}

/// Asks the sources to deliver these messages again. Returns how many jobs they are.
pub(crate) async fn nack<Db: InboxDatabase>(jobs: Vec<Job<Db>>, delay: Option<Duration>) -> usize {
    let count = jobs.len();
    let closed = jobs.into_iter().filter_map(|mut job| {
        send_reply(&mut job);
        let (receipt, verdict) = job.receipt.close(Disposition::Nack { delay })?;
        Some((job.route, receipt, verdict))
    });
    let closed = closed.collect();
    settle_all(closed).await;
    count
}

fn send_reply<Db: InboxDatabase>(job: &mut Job<Db>) {
    if let Some(reply) = job.reply.take() {
        job.receipt.settle.reply(&job.receipt.token, *reply);
    }
}

/// One call for each run of deliveries of the same assignment.
async fn settle_all<Db: InboxDatabase>(closed: Closed<Db>) {
    let mut closed = closed.into_iter().peekable();
    while let Some((route, first, verdict)) = closed.next() {
        let settle = &first.settle;
        let mut verdicts = vec![(first.token, verdict)];
        // Their places in the prefetch stay taken until the answer.
        let mut slots = Vec::new();
        while let Some((_, next, verdict)) =
            closed.next_if(|(_, next, _)| Arc::ptr_eq(&next.settle, settle))
        {
            verdicts.push((next.token, verdict));
            slots.push(next.slot);
        }
        send(&route.source, &**settle, verdicts).await;
    }
}

/// A verdict that gets lost does no harm: the message comes again, and its claim decides.
async fn send(source: &str, settle: &dyn Settle, verdicts: Vec<(SettleToken, Disposition)>) {
    let asked = verdicts.len();
    let settling = AssertUnwindSafe(settle.settle(verdicts)).catch_unwind();
    let answers = match tokio::time::timeout(SETTLE_LIMIT, settling).await {
        Ok(Ok(answers)) => answers,
        _ => Vec::new(),
    };
    for answer in &answers {
        match answer {
            Ok(()) => tracing::trace!(source, "settled"),
            Err(error) => tracing::warn!(
                source,
                error = error as &dyn std::error::Error,
                "a delivery was not settled; it will come again"
            ),
        }
    }
    if answers.len() < asked {
        tracing::warn!(
            source,
            deliveries = asked - answers.len(),
            "the broker did not answer the settle; the deliveries may come again"
        );
    }
}
