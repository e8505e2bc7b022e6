//! A source with almost no overhead, which delivers messages from memory and counts the acks.

use std::future::pending;
use std::num::NonZeroUsize;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use async_trait::async_trait;
use inbox_runtime::Place;
use inbox_runtime::adapter::{
    Assignment, Capabilities, Deliveries, Delivery, Disposition, Settle, SettleError, SettleToken,
    Source, SourceError,
};
use tokio::sync::{Notify, watch};

use crate::workload::Work;

#[derive(Clone)]
pub(crate) struct Preloaded {
    work: watch::Sender<Arc<Work>>,
    acks: Arc<Acks>,
}

impl Preloaded {
    pub(crate) fn new() -> Self {
        Self {
            work: watch::Sender::default(),
            acks: Arc::new(Acks::of(0)),
        }
    }

    /// Delivers the messages and waits for their acks.
    pub(crate) async fn deliver(&self, work: Arc<Work>) {
        self.acks.missing.store(work.count(), Ordering::Relaxed);
        self.work.send_replace(work);
        self.acks.all().await;
    }
}

/// The number of outstanding acks.
#[derive(Debug)]
pub(crate) struct Acks {
    messages: usize,
    missing: AtomicUsize,
    first: Notify,
    all: Notify,
}

impl Acks {
    pub(crate) fn of(messages: usize) -> Self {
        Self {
            messages,
            missing: AtomicUsize::new(messages),
            first: Notify::new(),
            all: Notify::new(),
        }
    }

    pub(crate) fn one(&self) {
        let missing = self.missing.fetch_sub(1, Ordering::Relaxed);
        if missing == self.messages {
            self.first.notify_one();
        }
        if missing == 1 {
            self.all.notify_one();
        }
    }

    /// Waits for the first ack. Like [`all`](Self::all), it supports only one caller.
    pub(crate) async fn first(&self) {
        self.first.notified().await;
    }

    pub(crate) async fn all(&self) {
        self.all.notified().await;
    }
}

#[async_trait]
impl Source for Preloaded {
    fn system(&self) -> &'static str {
        "memory"
    }

    fn capabilities(&self) -> Capabilities {
        Capabilities::new()
    }

    fn id_places(&self) -> Vec<Place> {
        vec![Place::IdProperty]
    }

    async fn open(&self, _prefetch: NonZeroUsize) -> Result<Assignment, SourceError> {
        Ok(Assignment::new(
            Box::new(InOrder(self.work.subscribe())),
            Arc::clone(&self.acks) as Arc<dyn Settle>,
        ))
    }
}

struct InOrder(watch::Receiver<Arc<Work>>);

#[async_trait]
impl Deliveries for InOrder {
    async fn next(&mut self) -> Result<Option<Delivery>, SourceError> {
        loop {
            if let Some(message) = self.0.borrow().take() {
                return Ok(Some(Delivery::new(message.clone(), SettleToken::new(0))));
            }
            if self.0.changed().await.is_err() {
                return pending().await;
            }
        }
    }
}

#[async_trait]
impl Settle for Acks {
    async fn settle(
        &self,
        dispositions: Vec<(SettleToken, Disposition)>,
    ) -> Vec<Result<(), SettleError>> {
        for (_, disposition) in &dispositions {
            // Any other disposition means that the message was not processed, and the run times out.
            if *disposition == Disposition::Ack {
                self.one();
            }
        }
        dispositions.iter().map(|_| Ok(())).collect()
    }
}
