//! An open channel: receiving deliveries and settling them.

use std::future::poll_fn;
use std::pin::Pin;
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll};

use async_trait::async_trait;
use futures_util::StreamExt;
use futures_util::future::{BoxFuture, MaybeDone, maybe_done};
use inbox_core::{
    Assignment, Deliveries, Delivery, Disposition, Settle, SettleError, SettleToken, SourceError,
};
use lapin::options::{BasicAckOptions, BasicCancelOptions, BasicNackOptions};
use lapin::{Channel, Connection, Consumer};

use super::amqp::reason;
use super::message;
use super::renewal::{self, Renewal};
use super::unsettled::{Frame, Planned, Unsettled};
use crate::brokers::common::{lock, next_token};

/// Back to the queue. Without `requeue` RabbitMQ drops the message where no dead letter exchange is set, and
/// over AMQP nobody can ask whether one is.
const REQUEUE: BasicNackOptions = BasicNackOptions {
    multiple: false,
    requeue: true,
};

/// What both halves of an assignment share.
///
/// Dropping it closes channel and connection, and the server requeues all that is unsettled or still buffered.
struct Session {
    queue: String,
    unsettled: Mutex<Unsettled>,
    renewal: Renewal,
    channel: Channel,
    _connection: Connection,
}

pub(super) fn new(
    queue: String,
    connection: Connection,
    channel: Channel,
    consumer: Consumer,
    counts_deliveries: bool,
    renewal: Renewal,
) -> Assignment {
    let session = Arc::new(Session {
        queue,
        unsettled: Mutex::default(),
        renewal,
        channel,
        _connection: connection,
    });
    Assignment {
        deliveries: Box::new(RabbitMqDeliveries {
            consumer,
            session: Arc::clone(&session),
            counts_deliveries,
            renewing: None,
            end: None,
        }),
        settle: session,
    }
}

#[async_trait]
impl Settle for Session {
    /// Acks a contiguous prefix of the deliveries in one frame.
    async fn settle(
        &self,
        dispositions: Vec<(SettleToken, Disposition)>,
    ) -> Vec<Result<(), SettleError>> {
        // Planned and queued under one lock: if frames of two calls were reordered, a multiple ack could settle a
        // delivery in flight, or name a settled tag.
        let mut queued = poll_fn(|cx| Poll::Ready(self.enqueue(&dispositions, cx))).await;
        // A void token gets no frame: an unknown tag would close the channel.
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
        results
    }

    fn is_gone(&self) -> bool {
        !self.channel.status().connected()
    }
}

impl Session {
    /// The client queues a frame in the first poll of its future, in the order of these polls. (Its `Acker` does not:
    /// that spawns a task for each.)
    fn enqueue<'a>(
        &'a self,
        dispositions: &[(SettleToken, Disposition)],
        cx: &mut Context<'_>,
    ) -> Vec<(Vec<usize>, Queued<'a>)> {
        let mut unsettled = lock(&self.unsettled);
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

    /// `Err(None)`: the channel ended before.
    async fn outcome(&self, sent: lapin::Result<()>) -> Result<(), Option<lapin::Error>> {
        match sent {
            Ok(()) => Ok(()),
            Err(_) if self.is_gone() => Err(None),
            Err(error) => {
                // Only closing the channel makes the server requeue the delivery.
                if let Err(error) = self.channel.close(200, "a settle failed".into()).await {
                    tracing::debug!(queue = %self.queue, %error, "the channel cannot be closed");
                }
                Err(Some(error))
            }
        }
    }
}

type Sending<'a> = Pin<Box<dyn Future<Output = lapin::Result<()>> + Send + 'a>>;

/// A frame that the client has taken.
type Queued<'a> = MaybeDone<Sending<'a>>;

struct RabbitMqDeliveries {
    consumer: Consumer,
    session: Arc<Session>,
    /// If so, a missing `x-delivery-count` means zero.
    counts_deliveries: bool,
    /// Ends before the next delivery is taken, whose multiple ack would cover this one too.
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
        // Cancel-safe: a delivery that is taken is returned at once, or kept in `renewing`.
        let why = loop {
            if let Some(delivery) = self.finish_renewal().await {
                return Ok(Some(self.take(delivery)));
            }
            match self.consumer.next().await {
                // Buffered before its channel ended: the server has taken it back already.
                Some(Ok(delivery)) if delivery.acker.poisoned() => {}
                Some(Ok(mut delivery)) => {
                    renewal::restore(&mut delivery);
                    if !self.session.renewal.is_due(&delivery) {
                        return Ok(Some(self.take(delivery)));
                    }
                    let session = Arc::clone(&self.session);
                    self.renewing = Some(Box::pin(async move {
                        session.renewal.renew(delivery, &session.channel).await
                    }));
                }
                Some(Err(error)) => break reason(&error),
                None => {
                    break "the server cancelled the consumer; was the queue deleted, or moved to another node?"
                        .to_owned();
                }
            }
        };
        let why = format!("lost the RabbitMQ queue `{}`: {why}", self.session.queue);
        self.end = Some(End::Lost(why.clone()));
        Err(SourceError::new(why))
    }

    /// Cancels the consumer and requeues what is buffered.
    async fn stop(&mut self) {
        if self.end.is_some() {
            return;
        }
        self.end = Some(End::Stopped);
        let tag = self.consumer.tag();
        let cancelled = self
            .session
            .channel
            .basic_cancel(tag, BasicCancelOptions::default())
            .await;
        if let Err(error) = cancelled {
            // The channel is gone, and with it everything that it had delivered.
            tracing::debug!(queue = %self.session.queue, %error, "the consumer cannot be cancelled");
            return;
        }
        // Now, so that other consumers need not wait for our last handler.
        while let Some(Ok(delivery)) = self.consumer.next().await {
            if let Err(error) = delivery.acker.nack(REQUEUE).await {
                tracing::debug!(queue = %self.session.queue, %error, "a buffered delivery goes back with its channel");
            }
        }
        // One that is not renewed goes back with the channel.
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
        lock(&self.session.unsettled).insert(token.number(), delivery.delivery_tag);
        let earlier = message::earlier_deliveries(&delivery.properties, self.counts_deliveries);
        let redelivered = delivery.redelivered || message::was_dead_lettered(&delivery.properties);
        Delivery::new(message::envelope(delivery), token)
            .redelivered(redelivered)
            .earlier_deliveries(earlier)
    }
}
