//! An open queue: the task that polls it, and the two halves that the runtime holds.

use std::sync::Arc;
use std::time::{Duration, Instant};

use async_trait::async_trait;
use aws_sdk_sqs::types::Message;
use futures_util::stream::{FuturesUnordered, StreamExt as _};
use inbox_core::{
    Assignment, Deliveries, Delivery, Disposition, Settle, SettleError, SettleToken, SourceError,
};
use tokio::sync::mpsc;
use tokio::task::JoinHandle;
use tokio::time::{sleep_until, timeout};

use super::broker::BATCH;
use super::message::Reading;
use super::receipts::Receipt;
use super::session::Session;
use crate::brokers::common::{NACK, lock, next_token};

/// Polls at a time, under a backlog. An idle queue has one.
const MOST_POLLS: usize = 16;

/// How long a stop waits for open polls. Those that have messages answer sooner.
const LAST_POLLS: Duration = Duration::from_secs(1);

type Received = Result<Delivery, SourceError>;

pub(super) fn new(session: Arc<Session>, wait: Duration, reading: Reading) -> Assignment {
    let (sender, received) = mpsc::unbounded_channel();
    let poller = Poller {
        session: Arc::clone(&session),
        wait,
        reading,
        sender,
    };
    let open = Arc::new(Open(session));
    Assignment {
        deliveries: Box::new(Receiver {
            open: Arc::clone(&open),
            received,
            poller: Some(tokio::spawn(poller.run())),
        }),
        settle: open,
    }
}

/// Ends the session when both halves are dropped.
struct Open(Arc<Session>);

impl Drop for Open {
    fn drop(&mut self) {
        self.0.ended.cancel();
    }
}

#[async_trait]
impl Settle for Open {
    async fn settle(
        &self,
        verdicts: Vec<(SettleToken, Disposition)>,
    ) -> Vec<Result<(), SettleError>> {
        self.0.settle(verdicts).await
    }

    fn is_gone(&self) -> bool {
        self.0.ended.is_cancelled()
    }
}

struct Receiver {
    open: Arc<Open>,
    received: mpsc::UnboundedReceiver<Received>,
    poller: Option<JoinHandle<()>>,
}

#[async_trait]
impl Deliveries for Receiver {
    async fn next(&mut self) -> Result<Option<Delivery>, SourceError> {
        self.received.recv().await.transpose()
    }

    async fn stop(&mut self) {
        let Some(poller) = self.poller.take() else {
            return;
        };
        self.open.0.stopped.cancel();
        // First, because an open poll would receive what is handed back.
        let _ = timeout(LAST_POLLS, poller).await;
        self.received.close();
        let mut untaken = Vec::new();
        while let Ok(Ok(delivery)) = self.received.try_recv() {
            untaken.push((delivery.token, NACK));
        }
        self.open.settle(untaken).await;
    }
}

struct Poller {
    session: Arc<Session>,
    wait: Duration,
    reading: Reading,
    sender: mpsc::UnboundedSender<Received>,
}

impl Poller {
    async fn run(self) {
        let session = &*self.session;
        let worthwhile = lock(&session.leases).room().div_ceil(2).min(BATCH);
        let mut polls = FuturesUnordered::new();
        let mut most_polls = 1;
        let mut lingers_until = None;
        while !session.stopped.is_cancelled() {
            let room = lock(&session.leases).room().min(BATCH);
            if room > 0 && polls.is_empty() {
                lingers_until.get_or_insert_with(|| Instant::now() + session.linger());
            }
            let is_overdue = lingers_until.is_some_and(|end| end <= Instant::now());
            if is_overdue || (room >= worthwhile && polls.len() < most_polls) {
                lock(&session.leases).on_requested(room);
                polls.push(self.poll(room));
                lingers_until = None;
                continue;
            }
            let lingering = sleep_until(lingers_until.unwrap_or_else(Instant::now).into());
            tokio::select! {
                Some(was_full) = polls.next() => most_polls = if was_full { MOST_POLLS } else { 1 },
                () = lingering, if lingers_until.is_some() => {}
                () = session.room_made.notified() => {}
                () = session.stopped.cancelled() => {}
            }
        }
        if let Some(error) = lock(&session.loss).take() {
            let _ = self.sender.send(Err(error));
        }
        // SQS serves a poll even after its client has hung up, and would hide those messages from everybody.
        while polls.next().await.is_some() {}
    }

    /// Returns whether as many came as were asked for.
    async fn poll(&self, asked: usize) -> bool {
        let session = &*self.session;
        let received = session
            .queue
            .receive(asked, self.wait, session.visibility)
            .await;
        match received {
            Ok(messages) if session.stopped.is_cancelled() => {
                lock(&session.leases).on_expired(asked);
                // Open polls would pass them on to each other, and each receive counts towards `maxReceiveCount`.
                let is_last = !lock(&session.leases).is_waiting();
                let delay = if is_last { Duration::ZERO } else { self.wait };
                let back = |mut message| (receipt(&mut message), delay);
                let unwanted: Vec<_> = messages.into_iter().map(back).collect();
                session.hide(&unwanted).await;
            }
            Ok(messages) => {
                let missing = asked.saturating_sub(messages.len());
                lock(&session.leases).on_expired(missing);
                messages
                    .into_iter()
                    .for_each(|message| self.deliver(message));
                return missing == 0;
            }
            Err(error) => {
                if session.lose(error) {
                    // By then the other polls are over.
                    session.abandon(self.wait).await;
                }
            }
        }
        false
    }

    fn deliver(&self, mut message: Message) {
        let (token, receipt) = (next_token(), receipt(&mut message));
        lock(&self.session.leases).take(token.number(), receipt, Instant::now());
        let _ = self.sender.send(Ok(self.reading.delivery(message, token)));
    }
}

fn receipt(message: &mut Message) -> Receipt {
    Receipt {
        message: message.message_id.clone().unwrap_or_default(),
        handle: message.receipt_handle.take().unwrap_or_default(),
        at: Instant::now(),
    }
}
