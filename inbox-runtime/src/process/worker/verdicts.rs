//! Sends verdicts to the source of a delivery. This consumes the job, so each is settled once.

use std::panic::AssertUnwindSafe;
use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt as _;
use inbox_core::{InboxDatabase, Settle, SettleToken, Verdict};

use crate::model::{Context, Job};
use crate::observe::Step;

/// How long a worker waits for the broker's answer.
const SETTLE_LIMIT: Duration = Duration::from_secs(10);

/// Acks and removes all `jobs`.
pub(super) async fn ack<Db: InboxDatabase>(cx: &Context<Db>, jobs: &mut Vec<Job<Db>>) {
    for job in jobs.iter() {
        let id = job.envelope.id.as_deref().unwrap_or_default();
        cx.hook.reach(Step::BeforeAck, id);
    }
    settle_all(jobs, Verdict::Ack).await;
}

/// Asks the sources to deliver these messages again. Returns how many they are.
pub(crate) async fn hand_back<Db: InboxDatabase>(
    mut jobs: Vec<Job<Db>>,
    delay: Option<Duration>,
) -> usize {
    let count = jobs.len();
    settle_all(&mut jobs, Verdict::HandBack { delay }).await;
    count
}

/// One call for each run of jobs of the same assignment.
async fn settle_all<Db: InboxDatabase>(jobs: &mut Vec<Job<Db>>, verdict: Verdict) {
    let mut jobs = jobs.drain(..).peekable();
    while let Some(first) = jobs.next() {
        let settle = &first.receipt.settle;
        let mut verdicts = vec![(first.token, verdict)];
        // Their places in the prefetch stay taken until the answer.
        let mut receipts = Vec::new();
        while let Some(job) = jobs.next_if(|job| Arc::ptr_eq(&job.receipt.settle, settle)) {
            verdicts.push((job.token, verdict));
            receipts.push(job.receipt);
        }
        send(&first.route.source, &**settle, verdicts).await;
    }
}

/// A verdict that gets lost does no harm: the message comes again, and its claim decides.
async fn send(source: &str, settle: &dyn Settle, verdicts: Vec<(SettleToken, Verdict)>) {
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
