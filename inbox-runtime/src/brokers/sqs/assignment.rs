//! Connects the pull loop to a queue, and batches the deletes of all workers.

use std::num::NonZeroUsize;
use std::sync::Arc;
use std::time::{Duration, Instant};

use async_trait::async_trait;
use aws_sdk_sqs::types::Message;
use futures_util::future::join_all;
use inbox_core::adapter::{Assignment, SettleError};
use tokio::sync::mpsc;
use tokio::time::timeout;

use super::broker::{BATCH, Failure, is_fifo};
use super::message::delivery;
use super::queue::{Queue, RESPONSE_TIMEOUT};
use super::receipts::{EntryResults, Receipt, with_retries};
use crate::brokers::common::next_token;
use crate::brokers::pull::{
    self, AckPermit, Fetched, PullBroker, PullOptions, PullState, SettleResults,
};
use crate::log_limit::log_limited;

/// Acks wait while this many deletes are unconfirmed.
const MAX_DELETES: NonZeroUsize = NonZeroUsize::new(200).unwrap();

/// Starts consuming with long polls of `wait`.
pub(super) fn open(
    queue: Queue,
    keeps_sns_envelopes: bool,
    wait: Duration,
    visibility: Duration,
    is_extended: bool,
    prefetch: NonZeroUsize,
) -> Assignment {
    // Each request is billed, so wait for batches to fill. Wait less on FIFO queues, where it blocks a group.
    let linger = Duration::from_millis(if is_fifo(&queue.url) { 5 } else { 50 });
    let options = PullOptions {
        lease: is_extended.then_some(visibility),
        max_batch: BATCH,
        min_batch: prefetch.get().div_ceil(2).min(BATCH),
        linger,
        max_fetches: 16,
        long_poll: wait,
    };
    let state = PullState::new(prefetch, MAX_DELETES);
    let (deletes, acked) = mpsc::unbounded_channel();
    let consumer = Arc::new(Consumer {
        state: Arc::clone(&state),
        queue,
        keeps_sns_envelopes,
        wait,
        visibility,
        deletes,
    });
    tokio::spawn(Arc::clone(&consumer).batch_deletes(acked, linger));
    pull::open(consumer, state, options)
}

struct Consumer {
    state: Arc<PullState<Receipt>>,
    queue: Queue,
    keeps_sns_envelopes: bool,
    wait: Duration,
    visibility: Duration,
    deletes: mpsc::UnboundedSender<(Receipt, AckPermit)>,
}

#[async_trait]
impl PullBroker for Consumer {
    type Handle = Receipt;

    async fn fetch(&self, limit: usize) -> Result<Fetched<Receipt>, String> {
        let received = self.queue.receive(limit, self.wait, self.visibility).await;
        if let Err(error) = &received
            && self.fail(error.clone())
        {
            // Release the unsettled messages early, but not before the other polls have ended.
            self.state.wait_for_extension().await;
            let delay = self.wait.min(self.visibility);
            self.hide_all(self.state.unsettled(|_| true), delay).await;
        }
        let deliver = |mut message: Message| {
            let receipt = Receipt {
                message: message.message_id.clone().unwrap_or_default(),
                handle: message.receipt_handle.take().unwrap_or_default(),
                at: Instant::now(),
            };
            (
                receipt,
                delivery(message, next_token(), self.keeps_sns_envelopes),
            )
        };
        Ok(received?.into_iter().map(deliver).collect())
    }

    async fn ack(self: Arc<Self>, receipts: Vec<Receipt>) {
        for receipt in receipts {
            let permit = self.state.unconfirmed.reserve(1).await;
            // This fails only if the assignment has ended.
            let _ = self.deletes.send((self.latest(receipt), permit));
        }
    }

    async fn nack(&self, changes: Vec<(Receipt, Duration)>) -> SettleResults {
        let failed = |failure: Failure| SettleError::Failed(failure.into());
        let results = self.hide(&changes).await.into_iter();
        results.map(|result| result.map_err(failed)).collect()
    }

    async fn extend(&self, receipts: Vec<Receipt>) {
        // A request that hangs must leave time for the next extension.
        let limit = RESPONSE_TIMEOUT.min(self.visibility / 3);
        let timed_out = vec![Err(Failure::timed_out(limit)); receipts.len()];
        let results = timeout(limit, self.hide_all(receipts, self.visibility)).await;
        self.report("kept invisible", results.unwrap_or(timed_out));
    }
}

impl Consumer {
    /// Ends the assignment and returns `true`, unless it is stopping and must still settle its messages in flight.
    fn fail(&self, error: String) -> bool {
        let is_running = !self.state.stopped.is_cancelled();
        if is_running {
            self.state.fail(error);
        }
        is_running
    }

    /// Returns the message's latest receipt. After a redelivery, only that receipt is guaranteed to delete it.
    fn latest(&self, receipt: Receipt) -> Receipt {
        let is_later = |other: &Receipt| other.at > receipt.at && other.message == receipt.message;
        self.state.unsettled(is_later).pop().unwrap_or(receipt)
    }

    /// Sends deletes in batches. Messages that were acked before the assignment ended are still deleted.
    async fn batch_deletes(
        self: Arc<Self>,
        mut acked: mpsc::UnboundedReceiver<(Receipt, AckPermit)>,
        linger: Duration,
    ) {
        loop {
            let first = self.state.ended.run_until_cancelled(acked.recv()).await;
            if first.is_none() {
                acked.close();
            }
            let Some(first) = first.flatten().or_else(|| acked.try_recv().ok()) else {
                return;
            };
            let mut batch = vec![first];
            let filling = async {
                while batch.len() < BATCH
                    && let Some(receipt) = acked.recv().await
                {
                    batch.push(receipt);
                }
            };
            let _ = timeout(linger, filling).await;
            tokio::spawn(Arc::clone(&self).delete(batch));
        }
    }

    async fn delete(self: Arc<Self>, batch: Vec<(Receipt, AckPermit)>) {
        let (batch, _permits): (Vec<_>, Vec<_>) = batch.into_iter().unzip();
        let send = |receipts: Vec<Receipt>| {
            let latest = receipts.into_iter().map(|receipt| self.latest(receipt));
            self.queue.delete(latest.collect())
        };
        let results = with_retries(&batch, send).await;
        let mut failures = results.iter().filter_map(|result| result.as_ref().err());
        if let Some(denial) = failures.find(|failure| failure.is_denial()) {
            self.fail(format!(
                "not permitted to delete from `{}` ({denial}); allow `sqs:DeleteMessage`",
                self.queue.url
            ));
        }
        self.report("deleted", results);
    }

    async fn hide(&self, changes: &[(Receipt, Duration)]) -> EntryResults {
        let mut requests = Vec::new();
        for batch in changes.chunks(BATCH) {
            requests.push(with_retries(batch, |batch| self.queue.hide(batch)));
        }
        join_all(requests).await.concat()
    }

    async fn hide_all(&self, receipts: Vec<Receipt>, time: Duration) -> EntryResults {
        let changes: Vec<_> = receipts.into_iter().map(|one| (one, time)).collect();
        self.hide(&changes).await
    }

    /// Logs failures. Stale receipts are expected, so they are logged at the debug level.
    fn report(&self, action: &str, results: EntryResults) {
        let queue = &self.queue.url;
        let failures = results.into_iter().filter_map(Result::err);
        let (stale, failed): (Vec<_>, Vec<_>) = failures.partition(Failure::is_stale);
        if let Some(error) = stale.first() {
            tracing::debug!(queue, messages = stale.len(), %error, "receipts have expired");
        }
        if let Some(error) = failed.first() {
            log_limited!(
                warn,
                queue,
                queue,
                messages = failed.len(),
                %error,
                "messages were not {action}; expect duplicates"
            );
        }
    }
}
