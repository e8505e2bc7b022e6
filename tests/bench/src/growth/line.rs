//! A source that is given one message at a time and reports when it is acked.

use std::num::NonZeroUsize;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use async_trait::async_trait;
use inbox_runtime::Envelope;
use inbox_runtime::Place;
use inbox_runtime::adapter::{
    Assignment, Capabilities, Deliveries, Delivery, Disposition, Settle, SettleError, SettleToken,
    Source, SourceError,
};
use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender, unbounded_channel};

use crate::Result;

/// Sends messages and receives the times of their acks.
pub(super) struct Line {
    messages: UnboundedSender<Envelope>,
    acks: UnboundedReceiver<Instant>,
}

/// The consumer's end.
pub(super) struct WorkersEnd {
    pub(super) messages: UnboundedReceiver<Envelope>,
    pub(super) acks: UnboundedSender<Instant>,
}

impl Line {
    pub(super) fn new() -> (Self, WorkersEnd) {
        let (send_message, messages) = unbounded_channel();
        let (send_ack, acks) = unbounded_channel();
        let line = Self {
            messages: send_message,
            acks,
        };
        let worker = WorkersEnd {
            messages,
            acks: send_ack,
        };
        (line, worker)
    }

    /// Returns the time from sending the message to its ack.
    pub(super) async fn send(&mut self, message: Envelope) -> Result<Duration> {
        let sent = Instant::now();
        self.messages.send(message)?;
        let ack = tokio::time::timeout(Duration::from_secs(10), self.acks.recv()).await;
        let acked = ack?.ok_or("the consumer ended")?;
        Ok(acked - sent)
    }
}

/// The consumer's end as a source. It can be opened only once.
pub(super) struct OneByOne {
    messages: Mutex<Option<UnboundedReceiver<Envelope>>>,
    acks: UnboundedSender<Instant>,
}

impl OneByOne {
    pub(super) fn of(end: WorkersEnd) -> Self {
        Self {
            messages: Mutex::new(Some(end.messages)),
            acks: end.acks,
        }
    }
}

#[async_trait]
impl Source for OneByOne {
    fn system(&self) -> &'static str {
        "memory"
    }

    fn capabilities(&self) -> Capabilities {
        Capabilities::new()
    }

    fn id_places(&self) -> Vec<Place> {
        vec![Place::IdProperty]
    }

    async fn open(&self, _prefetch: NonZeroUsize) -> std::result::Result<Assignment, SourceError> {
        let mut messages = self.messages.lock().unwrap_or_else(PoisonError::into_inner);
        let messages = messages.take();
        Ok(Assignment::new(
            Box::new(Arriving(
                messages.ok_or_else(|| SourceError::new("the source is already open"))?,
            )),
            Arc::new(AckTimes(self.acks.clone())),
        ))
    }
}

struct Arriving(UnboundedReceiver<Envelope>);

#[async_trait]
impl Deliveries for Arriving {
    async fn next(&mut self) -> std::result::Result<Option<Delivery>, SourceError> {
        let message = self.0.recv().await;
        let message = message.ok_or_else(|| SourceError::new("the sender has finished"))?;
        Ok(Some(Delivery::new(message, SettleToken::new(0))))
    }
}

struct AckTimes(UnboundedSender<Instant>);

#[async_trait]
impl Settle for AckTimes {
    async fn settle(
        &self,
        verdicts: Vec<(SettleToken, Disposition)>,
    ) -> Vec<std::result::Result<(), SettleError>> {
        for (_, verdict) in &verdicts {
            // Any other disposition causes an error, because the ack never arrives.
            if *verdict == Disposition::Ack {
                let _ = self.0.send(Instant::now());
            }
        }
        verdicts.iter().map(|_| Ok(())).collect()
    }
}
