//! An open channel: receiving deliveries and settling them.

use std::future::poll_fn;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll};

use async_trait::async_trait;
use futures_util::StreamExt;
use futures_util::future::{BoxFuture, MaybeDone, maybe_done};
use inbox_core::adapter::{
    Assignment, Deliveries, Delivery, Disposition, Settle, SettleError, SettleToken, SourceError,
};
use lapin::options::{BasicAckOptions, BasicCancelOptions, BasicNackOptions};
use lapin::{Channel, Connection, Consumer};
use parking_lot::Mutex;

use super::amqp::reason;
use super::message;
use super::renewal::{self, Renewal};
use super::unsettled::{Frame, Planned, Unsettled};
use crate::brokers::common::next_token;

/// Always requeue. Otherwise RabbitMQ drops the message if the queue has no dead letter exchange, and AMQP offers no
/// reliable way to check for one.
const REQUEUE: BasicNackOptions = BasicNackOptions {
    multiple: false,
    requeue: true,
};

/// The state shared by both halves of an assignment.
///
/// Dropping it closes the channel and connection, and the server requeues all unsettled and buffered deliveries.
struct Shared {
    queue: String,
    unsettled: Mutex<Unsettled>,
    renewal: Renewal,
    /// Set if the queue may have a single active consumer. Canceling that would let a standby overtake the unsettled
    /// deliveries, and lapin cancels a consumer when its last clone is dropped.
    sole_consumer: Option<Consumer>,
    /// Set when such a queue has stopped, and must be handed over once nothing is unsettled.
    is_draining: AtomicBool,
    channel: Channel,
    _connection: Connection,
}

pub(super) fn new(
    queue: String,
    connection: Connection,
    channel: Channel,
    consumer: Consumer,
    is_sole_consumer: bool,
    counts_deliveries: bool,
    renewal: Renewal,
) -> Assignment {
    let shared = Arc::new(Shared {
        queue,
        unsettled: Mutex::default(),
        renewal,
        sole_consumer: is_sole_consumer.then(|| consumer.clone()),
        is_draining: AtomicBool::new(false),
        channel,
        _connection: connection,
    });
    Assignment::new(
        Box::new(RabbitMqDeliveries {
            consumer,
            shared: Arc::clone(&shared),
            counts_deliveries,
            renewing: None,
            end: None,
        }),
        shared,
    )
}

#[async_trait]
impl Settle for Shared {
    /// Acks a contiguous prefix of the deliveries in one frame.
    async fn settle(
        &self,
        dispositions: Vec<(SettleToken, Disposition)>,
    ) -> Vec<Result<(), SettleError>> {
        // Frames are planned and queued under one lock. If the frames of two calls were reordered, a multiple ack could
        // settle a delivery in flight, or refer to a settled tag.
        let mut queued = poll_fn(|cx| Poll::Ready(self.enqueue(&dispositions, cx))).await;
        // A revoked token gets no frame: an unknown tag would close the channel.
        let mut results: Vec<_> = dispositions
            .iter()
            .map(|_| Err(SettleError::Gone))
            .collect();
        for (indices, sending) in &mut queued {
            (&mut *sending).await;
            let outcome = match Pin::new(sending).take_output() {
                Some(sent) => self.outcome(sent).await,
                None => Err(None),
            };
            for index in indices {
                results[*index] = match &outcome {
                    Ok(()) => Ok(()),
                    Err(None) => Err(SettleError::Gone),
                    Err(Some(error)) => Err(SettleError::Failed(error.clone().into())),
                };
            }
        }
        self.close_if_drained().await;
        results
    }

    fn is_gone(&self) -> bool {
        !self.channel.status().connected()
    }
}

impl Shared {
    /// lapin 4.13 queues a frame when its future is first polled, which preserves the order. Its `Acker` does not,
    /// because it spawns a task per frame.
    fn enqueue<'a>(
        &'a self,
        dispositions: &[(SettleToken, Disposition)],
        cx: &mut Context<'_>,
    ) -> Vec<(Vec<usize>, Queued<'a>)> {
        let mut unsettled = self.unsettled.lock();
        let planned = unsettled.settle(dispositions);
        let mut queued = Vec::with_capacity(planned.len());
        for Planned {
            frame,
            dispositions,
        } in planned
        {
            let mut sending = maybe_done(self.send(frame));
            let _ = Pin::new(&mut sending).poll(cx);
            queued.push((dispositions, sending));
        }
        queued
    }

    fn send(&self, frame: Frame) -> Sending<'_> {
        match frame {
            Frame::Ack { tag, multiple } => {
                Box::pin(self.channel.basic_ack(tag, BasicAckOptions { multiple }))
            }
            Frame::Nack { tag } => Box::pin(self.channel.basic_nack(tag, REQUEUE)),
        }
    }

    /// Returns `Err(None)` if the channel was already closed.
    async fn outcome(&self, sent: lapin::Result<()>) -> Result<(), Option<lapin::Error>> {
        match sent {
            Ok(()) => Ok(()),
            Err(_) if self.is_gone() => Err(None),
            Err(error) => {
                // Only closing the channel makes the server requeue the delivery.
                self.close("a settle failed").await;
                Err(Some(error))
            }
        }
    }

    /// Hands the queue over. As after a kill, the server requeues the buffered deliveries before a standby gets any.
    async fn close_if_drained(&self) {
        if self.is_draining.load(Ordering::SeqCst) && self.unsettled.lock().is_empty() {
            self.close("the consumer has stopped").await;
        }
    }

    async fn close(&self, why: &str) {
        if let Err(error) = self.channel.close(200, why.into()).await {
            tracing::debug!(queue = %self.queue, %error, "the channel cannot be closed");
        }
    }
}

type Sending<'a> = Pin<Box<dyn Future<Output = lapin::Result<()>> + Send + 'a>>;

/// A frame that the client has queued.
type Queued<'a> = MaybeDone<Sending<'a>>;

struct RabbitMqDeliveries {
    consumer: Consumer,
    shared: Arc<Shared>,
    /// If `true`, a missing `x-delivery-count` means zero.
    counts_deliveries: bool,
    /// Must finish before the next delivery is taken, whose multiple ack would also cover this one.
    renewing: Option<BoxFuture<'static, Option<lapin::message::Delivery>>>,
    end: Option<End>,
}

enum End {
    Stopped,
    Lost(String),
}

#[async_trait]
impl Deliveries for RabbitMqDeliveries {
    async fn next(&mut self) -> Result<Option<Delivery>, SourceError> {
        match &self.end {
            None => {}
            Some(End::Stopped) => return Ok(None),
            Some(End::Lost(why)) => return Err(SourceError::new(why.as_str())),
        }
        // Cancel safe: a received delivery is either returned immediately or kept in `renewing`.
        let why = loop {
            if let Some(delivery) = self.finish_renewal().await {
                return Ok(Some(self.take(delivery)));
            }
            match self.consumer.next().await {
                // Buffered before the channel closed, so the server has already requeued it.
                Some(Ok(delivery)) if delivery.acker.poisoned() => {}
                Some(Ok(mut delivery)) => {
                    renewal::restore(&mut delivery);
                    if !self.shared.renewal.is_due(&delivery) {
                        return Ok(Some(self.take(delivery)));
                    }
                    let shared = Arc::clone(&self.shared);
                    self.renewing = Some(Box::pin(async move {
                        shared.renewal.renew(delivery, &shared.channel).await
                    }));
                }
                Some(Err(error)) => break reason(&error),
                None => {
                    break "the server canceled the consumer; was the queue deleted or moved to another node?"
                        .to_owned();
                }
            }
        };
        let why = format!("lost the RabbitMQ queue `{}`: {why}", self.shared.queue);
        self.end = Some(End::Lost(why.clone()));
        Err(SourceError::new(why))
    }

    /// Cancels the consumer and requeues the buffered deliveries. A single active consumer keeps both until it is done.
    async fn stop(&mut self) {
        if self.end.is_some() {
            return;
        }
        self.end = Some(End::Stopped);
        if self.shared.sole_consumer.is_some() {
            self.finish_renewal().await;
            self.shared.is_draining.store(true, Ordering::SeqCst);
            return self.shared.close_if_drained().await;
        }
        let tag = self.consumer.tag();
        let cancelled = self
            .shared
            .channel
            .basic_cancel(tag, BasicCancelOptions::default())
            .await;
        if let Err(error) = cancelled {
            // The channel is closed, so the server has requeued its deliveries.
            tracing::debug!(queue = %self.shared.queue, %error, "cannot cancel the consumer");
            return;
        }
        // Requeue now, so that other consumers need not wait for our last handler.
        while let Some(Ok(delivery)) = self.consumer.next().await {
            if let Err(error) = delivery.acker.nack(REQUEUE).await {
                tracing::debug!(queue = %self.shared.queue, %error, "cannot requeue a buffered delivery");
            }
        }
        // If the renewal fails, closing the channel requeues the delivery.
        self.finish_renewal().await;
    }
}

impl RabbitMqDeliveries {
    /// The delivery that could not be renewed, if any.
    async fn finish_renewal(&mut self) -> Option<lapin::message::Delivery> {
        let delivery = self.renewing.as_mut()?.await;
        self.renewing = None;
        delivery
    }

    fn take(&self, delivery: lapin::message::Delivery) -> Delivery {
        let token = next_token();
        self.shared
            .unsettled
            .lock()
            .insert(token.number(), delivery.delivery_tag);
        let earlier = message::earlier_deliveries(&delivery.properties, self.counts_deliveries);
        let redelivered = delivery.redelivered || message::was_dead_lettered(&delivery.properties);
        Delivery::new(message::envelope(delivery), token)
            .redelivered(redelivered)
            .earlier_deliveries(earlier)
    }
}
