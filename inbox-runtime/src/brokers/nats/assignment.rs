//! An open subscription: pulling deliveries within the prefetch, and stopping without stranding any.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use async_nats::{Message, StatusCode, Subject, Subscriber};
use async_trait::async_trait;
use futures_util::{FutureExt as _, StreamExt as _};
use inbox_core::{Assignment, Deliveries, Delivery, Disposition, SourceError};
use serde_json::json;

use super::declaration::nanoseconds;
use super::message::{self, Delivered};
use super::session::{Session, nak};
use super::unreadable::Unreadable;
use crate::brokers::common::{NACK, next_token};

/// How long a pull request stays open at the server.
const REQUEST_EXPIRES: Duration = Duration::from_secs(30);

/// How often the server confirms an open pull request.
const HEARTBEAT: Duration = Duration::from_secs(5);

/// Three missed heartbeats: the server has lost the request.
const SILENCE: Duration = Duration::from_secs(15);

const STOP_TIMEOUT: Duration = Duration::from_secs(2);

const CONNECTION_LOST: &str = "the connection was lost";

/// Says how many of the messages asked for will not come.
const STILL_PENDING: &str = "Nats-Pending-Messages";

/// Subscribes. The `unreadable` messages are delivered first; `was_lost` is set if the assignment ends with an error.
pub(super) async fn new(
    session: Arc<Session>,
    unreadable: Vec<Unreadable>,
    was_lost: Arc<AtomicBool>,
) -> Result<Assignment, SourceError> {
    let client = &session.connection.client;
    let inbox = client.new_inbox();
    let subscriber = client.subscribe(inbox.clone()).await.map_err(|error| {
        SourceError::new(format!("nothing can be received from NATS ({error})"))
    })?;
    // Their `ack_wait` is running already, so the first extension is due at once.
    let now = Instant::now();
    let renewed = now.checked_sub(session.info.ack_wait()).unwrap_or(now);
    let recover = |Unreadable { envelope, reply }| {
        let token = next_token();
        session.leases().take(token.number(), reply, renewed);
        Delivery::new(envelope, token).redelivered(true)
    };
    Ok(Assignment {
        deliveries: Box::new(JetStreamDeliveries {
            session: Arc::clone(&session),
            recovered: unreadable.into_iter().map(recover).collect(),
            was_lost,
            subscriber: Some(subscriber),
            inbox,
            last_heard: now,
            error: None,
        }),
        settle: session,
    })
}

struct JetStreamDeliveries {
    session: Arc<Session>,
    recovered: VecDeque<Delivery>,
    was_lost: Arc<AtomicBool>,
    /// `None` once stopped or lost.
    subscriber: Option<Subscriber>,
    /// The subject on which pull requests are answered.
    inbox: String,
    last_heard: Instant,
    error: Option<String>,
}

#[async_trait]
impl Deliveries for JetStreamDeliveries {
    async fn next(&mut self) -> Result<Option<Delivery>, SourceError> {
        if let Some(error) = &self.error {
            return Err(SourceError::new(error.as_str()));
        }
        self.receive().await.map_err(|why| {
            let Session { id, connection, .. } = &*self.session;
            let why = self.session.lose(why);
            let error = format!("lost the {id}: {why}{}", connection.last_error);
            self.was_lost.store(true, Ordering::Relaxed);
            self.subscriber = None;
            self.error = Some(error.clone());
            SourceError::new(error)
        })
    }

    async fn stop(&mut self) {
        let Some(subscriber) = self.subscriber.take() else {
            return;
        };
        for delivery in std::mem::take(&mut self.recovered) {
            let _ = self.session.settle_one(&delivery.token, NACK).await;
        }
        // If this fails, the messages come again after `ack_wait`.
        let _ = tokio::time::timeout(STOP_TIMEOUT, drain(&self.session, subscriber)).await;
    }
}

/// Unsubscribes, and hands back what still arrives.
///
/// The server answers open pull requests even if nobody listens, and such a message waits out its `ack_wait`. So nothing is
/// handed back until the server has forgotten ours.
async fn drain(session: &Session, mut subscriber: Subscriber) -> Option<()> {
    let Session { id, connection, .. } = session;
    let _blocked = session.nacks.write().await;
    let mut arrived: Vec<Message> = Vec::new();
    loop {
        // A round trip: whatever the server sent before has arrived after it.
        let _ = connection.consumer_info(id).await;
        let before = arrived.len();
        while let Some(Some(message)) = subscriber.next().now_or_never() {
            arrived.push(message);
        }
        if arrived.len() == before {
            break;
        }
    }
    subscriber.drain().await.ok()?;
    arrived.extend(subscriber.collect::<Vec<_>>().await);
    // This request makes the server forget pull requests without a listener.
    let _ = connection.consumer_info(id).await;
    let client = &connection.client;
    for message in arrived {
        if let Some(reply) = message.reply
            && Delivered::read(&reply).is_some()
        {
            client.publish(reply, nak(None).into()).await.ok()?;
        }
    }
    client.flush().await.ok()
}

/// Requests as many messages as there is room for. Returns whether a request was sent.
async fn pull(session: &Session, inbox: &str) -> Result<bool, String> {
    let Some(wanted) = session.leases().wanted() else {
        return Ok(false);
    };
    let batch = wanted.min(session.info.max_batch().unwrap_or(wanted));
    let expires = REQUEST_EXPIRES.min(session.info.max_expires().unwrap_or(Duration::MAX));
    let request = json!({
        "batch": batch,
        "expires": nanoseconds(expires),
        // The server requires at least two heartbeats per request.
        "idle_heartbeat": nanoseconds(HEARTBEAT.min(expires / 3)),
    });
    let Session { id, connection, .. } = session;
    let subject = connection.subject(&format!("CONSUMER.MSG.NEXT.{}", id.path()));
    // Cancel-safe: if this is dropped, nothing was sent.
    connection
        .client
        .publish_with_reply(subject, inbox.to_owned(), request.to_string().into())
        .await
        .map_err(|_| CONNECTION_LOST)?;
    session.leases().on_requested(batch);
    Ok(true)
}

/// Whether a record only says that others were removed: by the server (ADR-43), or from a key-value bucket (ADR-8).
///
/// With a payload or an id it is a producer's message, whatever headers were copied to it.
fn is_marker(record: &Message) -> bool {
    let header = |name: &str| Some(record.headers.as_ref()?.get(name)?.as_str());
    record.payload.is_empty()
        && header(message::MESSAGE_ID).is_none()
        && (header("Nats-Marker-Reason").is_some()
            || matches!(header("KV-Operation"), Some("DEL" | "PURGE")))
}

impl JetStreamDeliveries {
    async fn receive(&mut self) -> Result<Option<Delivery>, String> {
        let session = Arc::clone(&self.session);
        loop {
            let Some(subscriber) = &mut self.subscriber else {
                return Ok(None);
            };
            if let Some(delivery) = self.recovered.pop_front() {
                return Ok(Some(delivery));
            }
            if pull(&session, &self.inbox).await? {
                self.last_heard = Instant::now();
            }
            let is_waiting = session.leases().is_waiting();
            let silence = SILENCE.saturating_sub(self.last_heard.elapsed());
            // Cancel-safe: nothing is awaited once a message is taken.
            let message = tokio::select! {
                biased;
                message = subscriber.next() => message,
                () = session.settled.notified() => continue,
                () = session.lost.cancelled() => None,
                () = tokio::time::sleep(silence), if is_waiting => {
                    return Err(format!("the server was silent for {SILENCE:?}; is the consumer still there?"));
                }
            };
            self.last_heard = Instant::now();
            let message = message.ok_or(CONNECTION_LOST)?;
            // A producer can forge a status, so only the ack subject distinguishes a delivery from a control message.
            let reply = message.reply.clone();
            let delivered = reply.and_then(|reply| Some((Delivered::read(&reply)?, reply)));
            match (delivered, message.status) {
                (Some((_, reply)), _) if is_marker(&message) => self.pass_over(reply),
                (Some((delivered, reply)), _) => {
                    return Ok(Some(self.take(message, delivered, reply)));
                }
                (None, Some(status)) => self.on_status(status, &message)?,
                (None, None) => tracing::warn!(
                    subject = %message.subject,
                    "what came is no delivery of JetStream and is left alone"
                ),
            }
        }
    }

    /// Acks in the background, within the prefetch. If that fails, it comes again.
    fn pass_over(&self, reply: Subject) {
        let (session, token) = (Arc::clone(&self.session), next_token());
        session.leases().take(token.number(), reply, Instant::now());
        tokio::spawn(async move { session.settle_one(&token, Disposition::Ack).await });
    }

    fn take(&self, message: Message, delivered: Delivered, reply: Subject) -> Delivery {
        let session = &self.session;
        let token = next_token();
        session.leases().take(token.number(), reply, Instant::now());
        if session
            .info
            .max_deliver()
            .is_some_and(|most| delivered.times >= most)
        {
            tracing::error!(
                stream = %session.id.stream,
                consumer = %session.id.name,
                sequence = delivered.sequence,
                deliveries = delivered.times,
                "this is the last delivery of a message: if it ends without an ack, the server never delivers it again; \
                 raise `max_deliver` of the consumer, or make it unlimited"
            );
        }
        let headers = message.headers.as_ref().map(message::read);
        let mut envelope = message::envelope(
            &message.subject,
            message.payload,
            headers.unwrap_or_default(),
        );
        envelope.published_at = delivered.stored_at;
        Delivery::new(envelope, token)
            .redelivered(delivered.times > 1)
            .earlier_deliveries(Some(delivered.earlier()))
    }

    fn on_status(&self, status: StatusCode, message: &Message) -> Result<(), String> {
        let description = message
            .description
            .as_deref()
            .unwrap_or("no reason is given");
        let headers = message.headers.as_ref();
        let pending = headers.and_then(|headers| headers.get(STILL_PENDING));
        let pending = pending.and_then(|pending| pending.as_str().parse().ok());
        match (status.as_u16(), pending) {
            // A heartbeat: the request is alive.
            (100, _) => Ok(()),
            // The request has expired; the next one asks for the rest.
            (404 | 408, Some(pending)) => {
                self.session.leases().on_expired(pending);
                Ok(())
            }
            (409, Some(pending)) if description == "Batch Completed" => {
                self.session.leases().on_expired(pending);
                Ok(())
            }
            (503, _) => {
                Err("nobody serves it any more; was it deleted, or is JetStream down?".to_owned())
            }
            (status, _) => Err(format!("the server says {status} {description}")),
        }
    }
}
