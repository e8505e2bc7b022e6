//! Publishing to RabbitMQ, with publisher confirms.

use std::collections::HashMap;
use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::Duration;

use async_trait::async_trait;
use inbox_core::Envelope;
use inbox_core::adapter::{PublishError, Publisher, SourceError};
use lapin::options::{BasicPublishOptions, ConfirmSelectOptions};
use lapin::protocol::AMQPSoftError;
use lapin::types::ShortString;
use lapin::{BasicProperties, Channel, Confirmation, Connection};
use parking_lot::Mutex;
use tokio::sync::Semaphore;

use super::amqp::{is_soft, reason, short};
use super::broker::RabbitMq;
use super::message;
use crate::brokers::common::{CONFIRM_TIMEOUT, Unpublished, confirm_timeout_problem};

/// The maximum number of unconfirmed messages per destination, and per publisher. The difference keeps a queue that
/// sends no confirms from taking every channel.
const CHANNELS: usize = 32;
const ALL_CHANNELS: usize = 256;

/// The space that a header frame needs in addition to the counted values.
const FRAME_OVERHEAD: usize = 512;

/// A [`Publisher`] for RabbitMQ, created by [`RabbitMq::publisher`].
///
/// Messages are persistent and mandatory, and each publish waits for a publisher confirm. A message that reaches no
/// queue fails with [`Unroutable`](PublishError::Unroutable), unless you [allow that](Self::allow_unrouted). If no
/// confirm arrives, the publish fails, although the server may have stored the message.
///
/// The publisher connects on its first publish, and reconnects on the next publish after a lost connection or a
/// timeout. Up to 32 messages per destination can be unconfirmed at a time. Clones share the connection.
///
/// # Destinations
///
/// | destination | routed to |
/// |---|---|
/// | `orders` | the queue `orders`, through the default exchange |
/// | `shop/order.placed` | the exchange `shop`, with the routing key `order.placed` |
/// | `events/` | the exchange `events`, with an empty routing key (fanout) |
/// | `/a/b` | the queue `a/b`, through the default exchange |
///
/// The first `/` ends the exchange name, so you cannot publish to an exchange whose name contains a `/`.
///
/// # Examples
///
/// ```
/// # use inbox_runtime::brokers::rabbitmq::RabbitMq;
/// # use inbox_runtime::Inbox;
/// # fn example(pool: sqlx::PgPool) {
/// let broker = RabbitMq::new("amqp://localhost");
/// let builder = Inbox::builder(pool).relay(broker.publisher());
/// # }
/// ```
#[derive(Clone)]
pub struct RabbitMqPublisher {
    broker: RabbitMq,
    confirm_timeout: Duration,
    /// The exchanges whose messages need not reach a queue.
    unrouted_exchanges: Vec<String>,
    pool: Arc<tokio::sync::Mutex<Option<Arc<ChannelPool>>>>,
}

/// One connection and its idle channels.
///
/// A channel carries one message at a time, because lapin 4.13 attaches a returned message to whichever confirm comes
/// next.
struct ChannelPool {
    connection: Connection,
    permits: Semaphore,
    destinations: Mutex<HashMap<String, Arc<Semaphore>>>,
    idle: Mutex<Vec<Channel>>,
    has_timed_out: AtomicBool,
}

impl RabbitMq {
    /// Creates a publisher for this server. It connects on its first publish.
    #[must_use]
    pub fn publisher(&self) -> RabbitMqPublisher {
        RabbitMqPublisher {
            broker: self.clone(),
            confirm_timeout: CONFIRM_TIMEOUT,
            unrouted_exchanges: Vec::new(),
            pool: Arc::default(),
        }
    }
}

impl RabbitMqPublisher {
    /// Sets how long a publish waits for the server's confirm. Defaults to 30 seconds.
    ///
    /// A server that is low on memory or disk space stops sending confirms.
    ///
    /// # Examples
    ///
    /// ```
    /// # use std::time::Duration;
    /// # let broker = inbox_runtime::brokers::rabbitmq::RabbitMq::new("amqp://localhost");
    /// let publisher = broker.publisher().confirm_timeout(Duration::from_secs(10));
    /// ```
    #[must_use]
    pub const fn confirm_timeout(mut self, limit: Duration) -> Self {
        self.confirm_timeout = limit;
        self
    }

    /// Counts a message for `exchange` as published even if it reaches no queue. Call this once for each exchange.
    ///
    /// Use this for events that need no subscriber. By default, such a message is
    /// [`Unroutable`](PublishError::Unroutable), and holds up the later messages with its key. That still applies if
    /// the exchange does not exist. `build()` rejects the default exchange, whose messages are each meant for a queue.
    ///
    /// **A subscriber misses whatever is published before it binds its queue,** and a typo in a routing key goes
    /// unnoticed. See [the guide](crate::guide::outbox#events-without-subscribers).
    ///
    /// # Examples
    ///
    /// ```
    /// # let broker = inbox_runtime::brokers::rabbitmq::RabbitMq::new("amqp://localhost");
    /// // Applies to destinations such as `shop/order.viewed`.
    /// let publisher = broker.publisher().allow_unrouted("shop");
    /// ```
    #[must_use]
    pub fn allow_unrouted(mut self, exchange: impl Into<String>) -> Self {
        self.unrouted_exchanges.push(exchange.into());
        self
    }

    /// Returns `true` if a message for `destination` must reach a queue.
    fn is_mandatory(&self, destination: &str) -> bool {
        let (exchange, _) = route(destination);
        is_default(exchange) || !self.unrouted_exchanges.iter().any(|it| it == exchange)
    }

    async fn pool(&self) -> Result<Arc<ChannelPool>, SourceError> {
        let mut slot = self.pool.lock().await;
        if let Some(pool) = &*slot
            && pool.is_usable()
        {
            return Ok(Arc::clone(pool));
        }
        *slot = None;
        let pool = Arc::new(ChannelPool::new(self.broker.connect().await?.connection));
        *slot = Some(Arc::clone(&pool));
        Ok(pool)
    }

    /// Publishes properties that came from the server, and leaves the size check to the client.
    pub(super) async fn publish_raw(
        &self,
        destination: &str,
        properties: BasicProperties,
        payload: &[u8],
    ) -> Result<(), PublishError> {
        let sent = self.send(destination, (properties, 0), payload).await;
        sent.map_err(|why| why.at(destination))
    }

    async fn send(
        &self,
        destination: &str,
        properties: (BasicProperties, usize),
        payload: &[u8],
    ) -> Result<(), Unpublished> {
        checked_route(destination)?;
        let (limit, mut used) = (self.confirm_timeout, None);
        let sending = async {
            let pool = self.pool().await?;
            used = Some(Arc::clone(&pool));
            pool.send(
                destination,
                self.is_mandatory(destination),
                properties,
                payload,
            )
            .await
        };
        if let Ok(sent) = tokio::time::timeout(limit, sending).await {
            return sent;
        }
        match used {
            // The server would block a new connection too, and not close the old one.
            Some(pool) if pool.connection.status().blocked() => {
                return Err(
                    "the server blocks publishers, because of its memory or disk alarm".into(),
                );
            }
            Some(pool) => pool.has_timed_out.store(true, Relaxed),
            None => {}
        }
        Err(format!("the server did not confirm it within {limit:?}").into())
    }
}

impl ChannelPool {
    fn new(connection: Connection) -> Self {
        // Channels that are still closing keep their numbers.
        let channels = usize::from(connection.configuration().channel_max()) / 8;
        Self {
            permits: Semaphore::new(channels.clamp(CHANNELS, ALL_CHANNELS)),
            connection,
            destinations: Mutex::default(),
            idle: Mutex::default(),
            has_timed_out: AtomicBool::new(false),
        }
    }

    /// Returns the permits of one destination, and forgets those that are not in use.
    fn permits_of(&self, destination: &str) -> Arc<Semaphore> {
        let mut destinations = self.destinations.lock();
        destinations.retain(|_, permits| Arc::strong_count(permits) > 1);
        let permits = destinations.entry(destination.to_owned());
        Arc::clone(permits.or_insert_with(|| Arc::new(Semaphore::new(CHANNELS))))
    }

    async fn send(
        &self,
        destination: &str,
        mandatory: bool,
        (properties, size): (BasicProperties, usize),
        payload: &[u8],
    ) -> Result<(), Unpublished> {
        let (exchange, routing_key) = checked_route(destination)?;
        let _of_destination = self.permits_of(destination).acquire_owned().await?;
        let _permit = self.permits.acquire().await?;
        // A header frame cannot be split, and the server closes the connection if one is too large.
        let room = self.connection.configuration().frame_max() as usize;
        if room != 0 && size + FRAME_OVERHEAD > room {
            let problem =
                format!("its headers have {size} bytes, but the server's frame size is {room}");
            return Err(Unpublished::Invalid(problem));
        }
        let channel = self.channel().await.map_err(classify)?;
        let options = BasicPublishOptions {
            mandatory,
            immediate: false,
        };
        let sending = channel.basic_publish(exchange, routing_key, options, payload, properties);
        let confirmation = sending.await.map_err(classify)?.await.map_err(classify)?;
        // A channel is reused only after an ack, and otherwise closes. One that first used a quorum queue while its
        // leader was frozen keeps nacking for as long as that node is gone (RabbitMQ 3.10).
        if confirmation.is_ack() {
            self.idle.lock().push(channel);
        }
        match confirmation {
            Confirmation::Ack(None) => Ok(()),
            Confirmation::Ack(Some(_returned)) if route(destination).0.is_empty() => {
                Err(Unpublished::Unroutable(
                    "the queue does not exist; create it, start the consumer that declares it, or correct the name",
                ))
            }
            Confirmation::Ack(Some(_returned)) => Err(Unpublished::Unroutable(
                "no queue is bound with that routing key; bind one, correct the name, or call `allow_unrouted` on \
                 the publisher if the exchange's messages need no subscriber",
            )),
            Confirmation::Nack(_) => Err(Unpublished::Rejected(
                "a queue is full or unavailable".to_owned(),
            )),
            Confirmation::NotRequested => Err("the channel is not in confirm mode".into()),
        }
    }

    fn is_usable(&self) -> bool {
        self.connection.status().connected() && !self.has_timed_out.load(Relaxed)
    }

    async fn channel(&self) -> Result<Channel, lapin::Error> {
        loop {
            let Some(channel) = self.idle.lock().pop() else {
                break;
            };
            if channel.status().connected() {
                return Ok(channel);
            }
        }
        let channel = self.connection.create_channel().await?;
        channel
            .confirm_select(ConfirmSelectOptions::default())
            .await?;
        Ok(channel)
    }
}

impl fmt::Debug for RabbitMqPublisher {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("RabbitMqPublisher")
            .field("broker", &self.broker)
            .field("confirm_timeout", &self.confirm_timeout)
            .field("unrouted_exchanges", &self.unrouted_exchanges)
            .finish_non_exhaustive()
    }
}

/// Exchange and routing key of a destination.
fn route(destination: &str) -> (&str, &str) {
    destination.split_once('/').unwrap_or(("", destination))
}

/// The default exchange has no name. Permissions and the management UI call it `amq.default`.
fn is_default(exchange: &str) -> bool {
    matches!(exchange, "" | "amq.default")
}

fn exchange_problem(exchange: &str) -> Option<String> {
    let problem = if is_default(exchange) {
        "names the default exchange, where a message without a queue would be lost; remove it"
    } else if exchange.contains('/') {
        "names a destination; pass only the exchange, which is the part before the first `/`"
    } else {
        return None;
    };
    Some(format!("`allow_unrouted({exchange:?})` {problem}"))
}

fn checked_route(destination: &str) -> Result<(ShortString, ShortString), Unpublished> {
    let (exchange, routing_key) = route(destination);
    let checked = |name| {
        short(name).map_err(|problem| Unpublished::Invalid(format!("its destination {problem}")))
    };
    Ok((checked(exchange)?, checked(routing_key)?))
}

fn classify(error: lapin::Error) -> Unpublished {
    let is = |kind| is_soft(&error, &kind);
    if is(AMQPSoftError::NOTFOUND) {
        Unpublished::Unroutable("the exchange does not exist; declare it, or correct the name")
    } else if is(AMQPSoftError::ACCESSREFUSED) {
        Unpublished::Rejected(reason(&error))
    } else if is(AMQPSoftError::PRECONDITIONFAILED) {
        // The message is too large, or the server rejected one of its headers.
        Unpublished::Invalid(reason(&error))
    } else if matches!(error.kind(), lapin::ErrorKind::SerialisationError(_)) {
        Unpublished::Invalid(format!(
            "AMQP does not allow one of its names or properties, such as one with U+0000 ({error})"
        ))
    } else {
        error.into()
    }
}

#[async_trait]
impl Publisher for RabbitMqPublisher {
    fn system(&self) -> &'static str {
        "rabbitmq"
    }

    fn broker_name(&self) -> String {
        self.broker.locator.broker_name("rabbitmq")
    }

    fn problems(&self) -> Vec<String> {
        let mut problems = self.broker.problems();
        problems.extend(confirm_timeout_problem(self.confirm_timeout));
        problems.extend(
            self.unrouted_exchanges
                .iter()
                .filter_map(|it| exchange_problem(it)),
        );
        problems
    }

    fn check(&self, destination: &str, envelope: &Envelope) -> Result<(), PublishError> {
        let properties = message::properties(envelope).map_err(Unpublished::Invalid);
        let checked = properties.and_then(|_| checked_route(destination));
        checked.map(drop).map_err(|why| why.at(destination))
    }

    async fn publish(&self, destination: &str, envelope: &Envelope) -> Result<(), PublishError> {
        let sending = async {
            let properties = message::properties(envelope).map_err(Unpublished::Invalid)?;
            self.send(destination, properties, &envelope.payload).await
        };
        sending.await.map_err(|why| why.at(destination))
    }
}

#[cfg(test)]
mod tests {
    use super::route;

    #[test]
    fn a_destination_is_a_queue_or_an_exchange_with_a_key() {
        assert_eq!(route("orders"), ("", "orders"));
        assert_eq!(route("shop/order.placed"), ("shop", "order.placed"));
        assert_eq!(route("events/"), ("events", ""));
        assert_eq!(route("/a/b"), ("", "a/b"));
        assert_eq!(route("shop/a/b"), ("shop", "a/b"));
    }
}
