//! The unsettled deliveries of one assignment: extending, handing back and deleting them.

use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use futures_util::future::join_all;
use inbox_core::{Disposition, SettleError, SettleToken, SourceError};
use tokio::sync::{Notify, Semaphore, mpsc};
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;

use super::broker::{BATCH, Failure, is_fifo};
use super::queue::{ANSWER_LIMIT, Queue};
use super::receipts::{Answers, Receipt, with_retries};
use crate::brokers::common::lock;
use crate::brokers::leases::{Leases, renewals};

/// With so many deletes unanswered, workers wait.
const MOST_DELETES: u32 = 200;

pub(super) struct Session {
    pub(super) queue: Queue,
    pub(super) visibility: Duration,
    pub(super) leases: Mutex<Leases<Receipt>>,
    pub(super) room_made: Notify,
    /// The assignment was lost or dropped.
    pub(super) ended: CancellationToken,
    /// Why it was lost, until the runtime is told.
    pub(super) loss: Mutex<Option<SourceError>>,
    /// It receives no more; follows from `ended`.
    pub(super) stopped: CancellationToken,
    /// Held while extensions are on their way.
    extending: tokio::sync::Mutex<()>,
    /// A delete has a permit from its ack to its answer.
    deleting: Semaphore,
    deletes: mpsc::UnboundedSender<Receipt>,
}

impl Session {
    pub(super) fn start(queue: Queue, visibility: Duration, prefetch: usize) -> Arc<Self> {
        let (deletes, acked) = mpsc::unbounded_channel();
        let ended = CancellationToken::new();
        let session = Arc::new(Self {
            queue,
            visibility,
            leases: Mutex::new(Leases::new(prefetch)),
            room_made: Notify::new(),
            stopped: ended.child_token(),
            ended,
            loss: Mutex::default(),
            extending: tokio::sync::Mutex::default(),
            deleting: Semaphore::new(MOST_DELETES as usize),
            deletes,
        });
        tokio::spawn(Arc::clone(&session).gather_deletes(acked));
        session
    }

    /// Ends the assignment and returns `true`, unless it is stopped: then what is in flight must still be settled.
    pub(super) fn lose(&self, error: SourceError) -> bool {
        let is_running = !self.stopped.is_cancelled();
        if is_running {
            lock(&self.loss).get_or_insert(error);
            self.ended.cancel();
        }
        is_running
    }

    /// Tries to spare what a lost assignment leaves unsettled the rest of its visibility timeout.
    pub(super) async fn abandon(&self, delay: Duration) {
        drop(self.extending.lock().await);
        let soon = |receipt: &Receipt| (receipt.clone(), delay.min(self.visibility));
        let unsettled: Vec<_> = lock(&self.leases).handles().map(soon).collect();
        self.hide(&unsettled).await;
    }

    /// How long a request waits to become a full one, since each is billed. A FIFO group stands still meanwhile.
    pub(super) fn linger(&self) -> Duration {
        Duration::from_millis(if is_fifo(&self.queue.url) { 5 } else { 50 })
    }

    /// An ack does not wait for its delete: that takes longer than most transactions, and its success proves nothing.
    pub(super) async fn settle(
        &self,
        verdicts: Vec<(SettleToken, Disposition)>,
    ) -> Vec<Result<(), SettleError>> {
        let mut answers = Vec::with_capacity(verdicts.len());
        let (mut acked, mut places, mut handed_back) = (Vec::new(), Vec::new(), Vec::new());
        for (token, verdict) in verdicts {
            answers.push(self.release(&token).map(|receipt| match verdict {
                Disposition::Ack => acked.push(self.latest(receipt)),
                Disposition::Nack { delay } => {
                    places.push(answers.len());
                    handed_back.push((receipt, delay.unwrap_or_default()));
                }
                // It comes again when its lease is over.
                _ => {}
            }));
        }
        for receipt in acked {
            if let Ok(permit) = self.deleting.acquire().await
                && self.deletes.send(receipt).is_ok()
            {
                permit.forget();
            }
        }
        if !handed_back.is_empty() {
            // An extension that arrived after the hand-back would undo it.
            drop(self.extending.lock().await);
            for (place, answer) in places.into_iter().zip(self.hide(&handed_back).await) {
                answers[place] = answer.map_err(|failure| SettleError::Failed(failure.into()));
            }
        }
        if self.stopped.is_cancelled() {
            // The process may end right after this.
            drop(self.deleting.acquire_many(MOST_DELETES).await);
        }
        answers
    }

    fn release(&self, token: &SettleToken) -> Result<Receipt, SettleError> {
        if self.ended.is_cancelled() {
            return Err(SettleError::Gone);
        }
        let mut leases = lock(&self.leases);
        let receipt = leases.settle(token.number()).ok_or(SettleError::Gone)?;
        leases.on_settled();
        self.room_made.notify_one();
        Ok(receipt)
    }

    /// Of a message that was received again meanwhile, only the latest receipt is sure to delete it.
    fn latest(&self, receipt: Receipt) -> Receipt {
        let leases = lock(&self.leases);
        let is_later = |other: &&Receipt| other.at > receipt.at && other.message == receipt.message;
        leases
            .handles()
            .filter(is_later)
            .last()
            .cloned()
            .unwrap_or(receipt)
    }

    /// Forms batches of the acks of all workers. What was acked still goes out when the assignment has ended.
    async fn gather_deletes(self: Arc<Self>, mut acked: mpsc::UnboundedReceiver<Receipt>) {
        loop {
            let first = self.ended.run_until_cancelled(acked.recv()).await;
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
            let _ = timeout(self.linger(), filling).await;
            tokio::spawn(Arc::clone(&self).delete(batch));
        }
    }

    async fn delete(self: Arc<Self>, batch: Vec<Receipt>) {
        let send = |receipts: Vec<Receipt>| {
            let latest = receipts.into_iter().map(|receipt| self.latest(receipt));
            self.queue.delete(latest.collect())
        };
        let answers = with_retries(&batch, send).await;
        let mut failures = answers.iter().filter_map(|answer| answer.as_ref().err());
        if let Some(denial) = failures.find(|failure| failure.is_denial()) {
            self.lose(SourceError::new(format!(
                "deleting from `{}` is refused ({denial}): allow `sqs:DeleteMessage`",
                self.queue.url
            )));
        }
        self.report("deleted", answers);
        self.deleting.add_permits(batch.len());
    }

    pub(super) async fn hide(&self, changes: &[(Receipt, Duration)]) -> Answers {
        let mut requests = Vec::new();
        for batch in changes.chunks(BATCH) {
            requests.push(with_retries(batch, |batch| self.queue.hide(batch)));
        }
        join_all(requests).await.concat()
    }

    /// Keeps what is unsettled invisible, until the assignment ends.
    pub(super) async fn extend(self: Arc<Self>) {
        let mut ticks = renewals(self.visibility);
        // A round that hangs must leave time for the next, and hand-backs wait for it.
        let limit = ANSWER_LIMIT.min(self.visibility / 3);
        while self.ended.run_until_cancelled(ticks.tick()).await.is_some() {
            let _extending = self.extending.lock().await;
            let mut due = Vec::new();
            lock(&self.leases).renew(ticks.period(), Instant::now(), |receipt| {
                due.push((receipt.clone(), self.visibility));
                true
            });
            let late = |_| vec![Err(Failure::unanswered(limit)); due.len()];
            let answers = timeout(limit, self.hide(&due)).await.unwrap_or_else(late);
            self.report("kept invisible", answers);
        }
    }

    /// A stale receipt is no cause for alarm.
    fn report(&self, what: &str, answers: Answers) {
        let queue = &self.queue.url;
        let failures = answers.into_iter().filter_map(Result::err);
        let (stale, failed): (Vec<_>, Vec<_>) = failures.partition(Failure::is_stale);
        if let Some(error) = stale.first() {
            tracing::debug!(queue, messages = stale.len(), %error, "receipts have expired");
        }
        if let Some(error) = failed.first() {
            tracing::warn!(queue, messages = failed.len(), %error, "messages were not {what}; they may come again");
        }
    }
}
