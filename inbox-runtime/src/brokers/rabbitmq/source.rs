//! A RabbitMQ queue as a source: its options, their checks, and subscribing.

use std::num::NonZeroUsize;
use std::time::Duration;

use async_trait::async_trait;
use inbox_core::Place;
use inbox_core::adapter::{
    Assignment, BrokerInfo, Capabilities, ConsumerLimits, Purpose, QueueDepth, Reservation, Source,
    SourceError,
};
use lapin::options::{BasicConsumeOptions, BasicQosOptions};
use lapin::types::FieldTable;

use super::amqp::{reason, short};
use super::assignment;
use super::broker::{Connected, RabbitMq};
use super::declaration::{Declaration, QueueKind, UNLIMITED};
use super::queue::{NEW_QUEUE, Queue, counts};
use super::renewal::Renewal;
use crate::brokers::common::{
    IdleConnection, SAFE_DELIVERY_LIMIT, identifies_by_key, low_limit_warning, sole_reader,
};
use crate::brokers::queue_name;

/// RabbitMQ's default `consumer_timeout`.
const CONSUMER_TIMEOUT: Duration = Duration::from_secs(30 * 60);

/// The default delivery limit of a quorum queue since RabbitMQ 4.0.
const DELIVERY_LIMIT: u32 = 20;

const ORDER_REMEDY: &str = "declare a new queue with the argument `x-single-active-consumer`, which an existing queue \
    cannot get; a quorum queue also needs `Declaration::unlimited_deliveries()`, `delivery_limit(u32::MAX)` on the \
    source, and `SourceConfig::prefetch(1)`, with which keys run concurrently only in `mode = \"stored\"`";

const SET_POLICY: &str = "with a policy, and pass that to `RabbitMqSource::delivery_limit`";

/// How long declaring and subscribing may take, once connected.
const SET_UP_TIMEOUT: Duration = Duration::from_secs(30);

/// A source that consumes a RabbitMQ queue, created by [`RabbitMq::queue`].
///
/// Each time the inbox opens the source, it creates a new connection, channel and subscription. A delivery is always
/// settled on the channel that delivered it.
///
/// # Messages
///
/// The [`Envelope`](inbox_core::Envelope) contains the unmodified payload, the routing key, the headers, and the
/// properties `message-id`, `type`, `content-type`, `correlation-id` and `timestamp`.
///
/// Header values are converted to bytes. Strings and byte arrays are unchanged, numbers become decimal text, booleans
/// become `true` or `false`, and tables and arrays become JSON. A header without a value is kept as null.
///
/// The remaining properties become the headers `content-encoding`, `amqp-reply-to`, `amqp-expiration`, `amqp-user-id`,
/// `amqp-app-id`, `amqp-cluster-id` and `amqp-priority`. A non-persistent message also gets `amqp-delivery-mode`, and a
/// timestamp that is too large to be a time in seconds becomes `amqp-timestamp`. Producers can set these headers
/// themselves, so do not use `amqp-user-id` for authentication.
///
/// Routing keys, properties and header names must be UTF-8. An invalid `message-id` is replaced with U+0000 characters
/// and rejected as an id. In other invalid text, `?` replaces each non-ASCII byte. Header values that are nested more
/// than 64 levels deep arrive as raw bytes. The client cannot receive more than 16 MiB of headers, so do not configure
/// the server to accept that much.
///
/// # Retries
///
/// RabbitMQ cannot delay a redelivery, so the inbox waits in memory or parks the message in the database. See
/// [`settle_window`](Self::settle_window). A nack always requeues the message, because RabbitMQ would otherwise drop it
/// if the queue has no dead letter exchange.
///
/// # Stopping
///
/// At a shutdown or a pause, the source cancels its subscription, so other consumers immediately get the messages that
/// have not started.
///
/// On a queue with `x-single-active-consumer`, that would let the next consumer overtake the running handlers. The
/// source therefore stays subscribed until all of its deliveries are settled, and the whole queue waits for the slowest
/// inline handler. On a quorum queue, such a stop uses up two deliveries of a prefetched message. A queue whose
/// settings the source [cannot read](Self#queue-checks) is treated in the same way. If that queue has other active
/// consumers, the stopping one still takes its share of new messages, which wait too.
///
/// # Queue checks
///
/// At startup and each time it is opened, the source checks that the queue is neither a stream nor `auto_delete`. At
/// startup, it also checks that the delivery limit is at least the handlers' `max_attempts`, and logs a warning for
/// settings that can drop waiting messages: a queue that is not durable, `x-expires`, and a TTL or length limit without
/// a dead letter exchange. A [declaration](Self::declare) that conflicts with the existing queue is rejected.
///
/// AMQP reveals a queue's settings only by rejecting a declaration with different ones. The server therefore logs a
/// `precondition_failed` error for each setting that you did not pass to [`declare`](Self::declare). Without the
/// *configure* permission, the source can only detect a stream, and logs a warning. Settings that come from a policy
/// are never detected. On RabbitMQ 4.2.6 and 4.3.0, the backlog needs that permission too.
///
/// # Delivery limits
///
/// A quorum queue counts every redelivery in `x-delivery-count`, regardless of its cause, and drops a message that
/// exceeds the delivery limit. Since RabbitMQ 4.0, the default limit is 20, and a negative one means no limit.
/// RabbitMQ 3 treats a negative limit as 0, and so do the source's checks on that version.
///
/// To prevent that loss, the source replaces a message that has reached half of the [limit](Self::delivery_limit): it
/// publishes a copy to the end of the queue, and then acks the original. This requires *write* permission on
/// `amq.default`. Without it, the source logs an error and delivers the original. In the copy, `user-id` and `CC` move
/// to the headers `amqp-user-id` and `x-inbox-cc`.
///
/// If the queue's arguments include a dead letter exchange, the source makes no copies and lets RabbitMQ dead-letter
/// the message. Each restart uses up deliveries of every prefetched message, so the source then warns of a limit below
/// 100. Keep an alarm on the queue behind that exchange. A message that was dead-lettered and moved back (`x-death`)
/// counts as redelivered.
///
/// Policies are not visible over AMQP, so the source assumes a limit of 20 unless it knows another. To raise the limit,
/// set a `delivery-limit` policy, and pass its value to [`delivery_limit`](Self::delivery_limit). A restart often uses
/// up two deliveries, and can use more among several processes without the *configure* permission.
///
/// # Replacing a queue
///
/// A policy cannot raise a limit that is in the queue's own arguments, and arguments cannot be edited. Create a new
/// queue instead, and move the bindings, or the producers that name the old queue. Then move its messages, for example
/// with a shovel. **Delete the old queue only once it is empty,** because RabbitMQ deletes its messages with it. A
/// message that arrives while both queues are bound reaches both, and its second copy is skipped only [if the first has
/// left a claim](crate::guide::sources#moving-a-source-back).
///
/// # Examples
///
/// ```
/// # use inbox_runtime::brokers::rabbitmq::{QueueKind, RabbitMq};
/// # use inbox_runtime::Inbox;
/// # fn example(pool: sqlx::PgPool) {
/// let orders = RabbitMq::new("amqp://localhost").queue("orders").declare(QueueKind::Quorum);
/// let builder = Inbox::builder(pool).source("orders", orders);
/// # }
/// ```
#[derive(Debug, Clone)]
pub struct RabbitMqSource {
    broker: RabbitMq,
    queue: String,
    declaration: Option<Declaration>,
    consumer_tag: String,
    settle_window: Option<Duration>,
    delivery_limit: Option<u32>,
    max_payload: Option<u64>,
    orders_by_routing_key: bool,
    depth_connection: IdleConnection<(lapin::Connection, lapin::Channel)>,
}

impl RabbitMq {
    /// Creates a source that consumes the queue `name`.
    ///
    /// # Examples
    ///
    /// ```
    /// # let broker = inbox_runtime::brokers::rabbitmq::RabbitMq::new("amqp://localhost");
    /// let source = broker.queue("orders");
    /// ```
    pub fn queue(&self, name: impl Into<String>) -> RabbitMqSource {
        RabbitMqSource {
            broker: self.clone(),
            queue: name.into(),
            declaration: None,
            consumer_tag: String::new(),
            settle_window: Some(CONSUMER_TIMEOUT),
            delivery_limit: None,
            max_payload: None,
            orders_by_routing_key: false,
            depth_connection: IdleConnection::new(),
        }
    }
}

impl RabbitMqSource {
    /// Declares the queue each time the source is opened, creating it if necessary.
    ///
    /// Pass a [`QueueKind`], or a [`Declaration`] to add arguments and bindings. By default, the queue must already
    /// exist. `build()` fails if the queue or a declared exchange exists with other settings.
    ///
    /// # Examples
    ///
    /// ```
    /// # use inbox_runtime::brokers::rabbitmq::QueueKind;
    /// # let broker = inbox_runtime::brokers::rabbitmq::RabbitMq::new("amqp://localhost");
    /// let source = broker.queue("orders").declare(QueueKind::Quorum);
    /// ```
    #[must_use]
    pub fn declare(mut self, queue: impl Into<Declaration>) -> Self {
        self.declaration = Some(queue.into());
        self
    }

    /// Sets the tag that identifies this consumer on the server. By default, the server generates one.
    ///
    /// # Examples
    ///
    /// ```
    /// # let broker = inbox_runtime::brokers::rabbitmq::RabbitMq::new("amqp://localhost");
    /// let source = broker.queue("orders").consumer_tag("billing-1");
    /// ```
    #[must_use]
    pub fn consumer_tag(mut self, tag: impl Into<String>) -> Self {
        self.consumer_tag = tag.into();
        self
    }

    /// Tells the source the server's `consumer_timeout`, after which RabbitMQ requeues unacknowledged deliveries.
    ///
    /// The inbox never delays a delivery in memory for longer than this. Defaults to 30 minutes, like RabbitMQ. Pass
    /// `None` if the timeout is disabled on the server.
    ///
    /// # Examples
    ///
    /// ```
    /// # use std::time::Duration;
    /// # let broker = inbox_runtime::brokers::rabbitmq::RabbitMq::new("amqp://localhost");
    /// let source = broker.queue("orders").settle_window(Duration::from_secs(10 * 60));
    /// ```
    #[must_use]
    pub fn settle_window(mut self, window: impl Into<Option<Duration>>) -> Self {
        self.settle_window = window.into();
        self
    }

    /// Tells the source about a delivery limit that is set by a policy, which it cannot detect.
    ///
    /// Defaults to 20, which RabbitMQ 4 applies to a queue without a policy. See
    /// [Delivery limits](Self#delivery-limits).
    ///
    /// `u32::MAX` turns republishing off, so pass it only if the queue never drops messages: it has no limit at all, as
    /// with [`Declaration::unlimited_deliveries`] if no policy sets one, or a policy gives it a dead letter exchange.
    /// In the second case, no warning covers the policy's limit, so keep it at 100 or more. **Having no policy is not
    /// enough,** because the default of 20 then applies.
    ///
    /// # Examples
    ///
    /// ```
    /// # let broker = inbox_runtime::brokers::rabbitmq::RabbitMq::new("amqp://localhost");
    /// let source = broker.queue("orders").delivery_limit(100);
    /// ```
    #[must_use]
    pub const fn delivery_limit(mut self, limit: u32) -> Self {
        self.delivery_limit = Some(limit);
        self
    }

    /// Tells the source the server's `max_message_size`, in bytes.
    ///
    /// If this is set, the inbox fails to start when the database could not store a message of this size. By default,
    /// the size is not checked.
    ///
    /// # Examples
    ///
    /// ```
    /// # let broker = inbox_runtime::brokers::rabbitmq::RabbitMq::new("amqp://localhost");
    /// let source = broker.queue("orders").max_payload(16 * 1024 * 1024);
    /// ```
    #[must_use]
    pub const fn max_payload(mut self, bytes: u64) -> Self {
        self.max_payload = Some(bytes);
        self
    }

    /// Uses the routing key as the ordering key, unless the handler has an `order_by` option.
    ///
    /// Use this when the routing key identifies an entity, such as an account. It is off by default, because routing
    /// keys usually identify a message type, and a queue with one type would then use only one worker.
    ///
    /// `build()` fails if the queue is known not to
    /// [keep the order](crate::guide::ordering#sources-that-keep-the-order), unless the source is
    /// [`unordered`](crate::SourceConfig::unordered).
    ///
    /// # Examples
    ///
    /// ```
    /// # let broker = inbox_runtime::brokers::rabbitmq::RabbitMq::new("amqp://localhost");
    /// # use inbox_runtime::brokers::rabbitmq::{Declaration, QueueKind};
    /// let queue = Declaration::new(QueueKind::Classic).argument("x-single-active-consumer", true);
    /// let source = broker.queue("accounts").declare(queue).ordered_by_routing_key();
    /// ```
    #[must_use]
    pub fn ordered_by_routing_key(mut self) -> Self {
        self.orders_by_routing_key = true;
        self
    }

    fn counts_deliveries(&self) -> bool {
        self.declaration
            .as_ref()
            .is_some_and(|declaration| declaration.kind() == QueueKind::Quorum)
    }

    async fn read_settings(&self, server: &Connected) -> Result<Queue, SourceError> {
        let declared = self.declaration.clone();
        let expected = declared.unwrap_or(Declaration::new(QueueKind::Quorum));
        Queue::inspect(server, &self.queue, &expected).await
    }

    /// Returns the number of redeliveries after which the queue may drop a message.
    fn drops_after(&self, queue: &Queue) -> i64 {
        // Such a queue drops nothing, and would dead-letter a copy under the wrong routing key.
        if queue.has_dead_letter_exchange() {
            return UNLIMITED;
        }
        // On every RabbitMQ version, a policy can set a lower limit than the queue's own.
        let own = queue.delivery_limit().unwrap_or(UNLIMITED);
        own.min(self.delivery_limit.unwrap_or(DELIVERY_LIMIT).into())
    }

    /// Without a single active consumer, a new connection gets later messages until the server notices that the old one
    /// is lost. A quorum queue also reorders the messages that it takes back, unless there is only one and the queue
    /// has a delivery limit. A message that the source republishes goes to the end.
    fn redelivers_in_order(&self, queue: &Queue, limits: &ConsumerLimits) -> bool {
        let requeues_in_place = !queue.is_quorum()
            || (limits.prefetch.get() == 1
                && queue.delivery_limit().is_some()
                && self.drops_after(queue) >= UNLIMITED);
        queue.has_single_active_consumer() && requeues_in_place
    }

    /// Checks the lowest delivery limit. A limit that was set elsewhere counts only if `queue` drops messages at it.
    fn limit_problem(&self, queue: Option<&Queue>, limits: &ConsumerLimits) -> Option<String> {
        let dropping = queue.filter(|queue| !queue.has_dead_letter_exchange());
        let found = dropping.and_then(Queue::delivery_limit);
        let declared = self
            .declaration
            .as_ref()
            .and_then(Declaration::declared_limit);
        let (limit, remedy) = lowest_limit(declared.or(found), dropping.and(self.delivery_limit))?;
        (limit < UNLIMITED.min(limits.max_attempts.into())).then(|| {
            format!(
                "the RabbitMQ queue `{}` discards a message after {limit} redeliveries{}, but a handler's \
                 `max_attempts` is {}: raise `x-delivery-limit` to {} or more {remedy}",
                self.queue,
                dropping.map_or("", Queue::limit_note),
                limits.max_attempts,
                limits.max_attempts.max(SAFE_DELIVERY_LIMIT)
            )
        })
    }

    /// Warns if restarts can dead-letter a message. In a queue without a dead letter exchange, it is republished.
    fn limit_warning(&self, queue: &Queue) -> Option<String> {
        if !queue.is_quorum() || !queue.has_dead_letter_exchange() {
            return None;
        }
        let known = lowest_limit(queue.delivery_limit(), self.delivery_limit);
        let (limit, remedy) = known.unwrap_or((DELIVERY_LIMIT.into(), SET_POLICY));
        (limit < SAFE_DELIVERY_LIMIT.into()).then(|| {
            let is = if known.is_some() {
                "is"
            } else {
                "is assumed to be"
            };
            let (name, note) = (&self.queue, queue.limit_note());
            let setting = format!("the delivery limit of `{name}` {is} {limit}{note}");
            low_limit_warning(&setting, remedy)
        })
    }

    async fn subscribe(
        &self,
        server: Connected,
        prefetch: NonZeroUsize,
    ) -> Result<Assignment, SourceError> {
        // Checked again, because a caller need not have called `inspect`.
        let queue = self.read_settings(&server).await?;
        let connection = server.connection;
        if let Some(problem) = queue.problem() {
            return Err(SourceError::new(problem));
        }
        let failed = |what: &str, error: &lapin::Error| {
            SourceError::new(format!(
                "the queue `{}` cannot be consumed: {what} ({})",
                self.queue,
                reason(error)
            ))
        };
        let name = short(&self.queue).map_err(SourceError::new)?;
        let tag = short(&self.consumer_tag).map_err(SourceError::new)?;
        let channel = connection
            .create_channel()
            .await
            .map_err(|error| failed("opening a channel failed", &error))?;
        if let Some(declaration) = &self.declaration {
            declaration.declare(&channel, &self.queue, &name).await?;
            if !queue.exists {
                tracing::warn!(
                    queue = self.queue,
                    "created the queue because it did not exist; if this is not the first start, check its name"
                );
            }
        } else if !queue.exists {
            return Err(SourceError::new(format!(
                "there is no queue `{}`: create it, correct the name or the virtual host, or let the source create it \
                 with `.declare(QueueKind::Quorum)`",
                self.queue
            )));
        }
        // Saturates, because zero would mean unlimited.
        let prefetch = u16::try_from(prefetch.get()).unwrap_or(u16::MAX);
        channel
            .basic_qos(prefetch, BasicQosOptions { global: false })
            .await
            .map_err(|error| failed("setting the prefetch failed", &error))?;
        // Spawned so that it completes even if `open` is canceled. If this call were dropped, lapin 4.13 would leak the
        // consumer and its connection, and the server would send it messages that are never read.
        let subscriber = channel.clone();
        let consuming = tokio::spawn(async move {
            let options = BasicConsumeOptions::default();
            subscriber
                .basic_consume(name, tag, options, FieldTable::default())
                .await
        });
        let consumer = consuming
            .await
            .map_err(|error| SourceError::with_source("the subscription was interrupted", error))?
            .map_err(|error| failed("subscribing failed", &error))?;
        Ok(assignment::new(
            self.queue.clone(),
            connection,
            channel,
            consumer,
            queue.may_have_single_active_consumer(),
            self.counts_deliveries(),
            Renewal::new(&self.broker, &self.queue, self.drops_after(&queue)),
        ))
    }
}

/// Returns the limit that applies, and how to raise it. A policy can lower a queue's own limit, but not raise it.
fn lowest_limit(own: Option<i64>, of_policy: Option<u32>) -> Option<(i64, &'static str)> {
    let own = own.map(|limit| (limit, NEW_QUEUE));
    let of_policy = of_policy.map(|limit| (limit.into(), SET_POLICY));
    own.into_iter()
        .chain(of_policy)
        .min_by_key(|(limit, _)| *limit)
}

#[async_trait]
impl Source for RabbitMqSource {
    fn system(&self) -> &'static str {
        "rabbitmq"
    }

    fn capabilities(&self) -> Capabilities {
        let mut capabilities = Capabilities::new()
            .counts_nacks(true)
            .counts_deliveries(self.counts_deliveries())
            .settle_setting("consumer_timeout")
            .order_remedy(ORDER_REMEDY)
            .orders_by_key(self.orders_by_routing_key);
        capabilities.max_payload = self.max_payload;
        capabilities.settle_window = self.settle_window;
        capabilities
    }

    fn id_places(&self) -> Vec<Place> {
        vec![
            Place::CloudEventId,
            Place::IdProperty,
            Place::header("message-id"),
            Place::header("x-message-id"),
        ]
    }

    fn place_problem(
        &self,
        purpose: Purpose,
        places: &[Place],
        is_transformed: bool,
    ) -> Option<String> {
        let problem = "the routing key changes when a message is republished; use a header or a field of the payload";
        identifies_by_key(purpose, places, is_transformed).then(|| problem.to_owned())
    }

    fn queue_name(&self) -> Option<String> {
        let broker = self.broker.locator.broker_name(self.system());
        let queue = format!("the queue `{}`", self.queue);
        Some(queue_name::join(&queue, &broker))
    }

    fn reservations(&self) -> Vec<Reservation> {
        let queue = format!("the RabbitMQ queue `{}`", self.queue);
        vec![sole_reader(&self.broker.locator, &queue)]
    }

    fn problems(&self) -> Vec<String> {
        let mut problems = self.broker.problems();
        if self.queue.is_empty() {
            problems
                .push("the RabbitMQ queue has no name: pass one to `RabbitMq::queue`".to_owned());
        }
        for (setting, name) in [("queue", &self.queue), ("consumer_tag", &self.consumer_tag)] {
            if let Err(problem) = short(name) {
                problems.push(format!("`{setting}` of a RabbitMQ source: {problem}"));
            }
        }
        if let Some(declaration) = &self.declaration {
            problems.extend(declaration.problem(&self.queue));
        }
        if self.settle_window.is_some_and(|window| window.is_zero()) {
            problems.push(format!(
                "the settle window of the RabbitMQ queue `{}` is zero, so no delivery could be acked in time: set \
                 `settle_window` to the server's `consumer_timeout`, or to `None` if that is disabled",
                self.queue
            ));
        }
        problems
    }

    async fn inspect(&self, limits: &ConsumerLimits) -> Result<BrokerInfo, SourceError> {
        let mut broker_info = BrokerInfo::new(self.capabilities());
        // This check works even if the server is unavailable.
        if let Some(problem) = self.limit_problem(None, limits) {
            return Ok(broker_info.problems([problem]));
        }
        let server = self.broker.connect().await?;
        let queue = self.read_settings(&server).await?;
        // Matching the declaration to a queue that cannot be used would not help.
        if let Some(declaration) = &self.declaration
            && queue.problem().is_none()
        {
            let rejection = queue.rejection.as_ref();
            broker_info.problems = declaration
                .conflicts(&server.connection, &self.queue, rejection)
                .await?;
        }
        let capabilities = &mut broker_info.capabilities;
        capabilities.redelivers_in_order = self.redelivers_in_order(&queue, limits);
        capabilities.reorders =
            !capabilities.redelivers_in_order && queue.is_known(self.declaration.is_some());
        Ok(queue
            .add_warnings(broker_info)
            .warnings(self.limit_warning(&queue))
            .problems(queue.problem())
            .problems(self.limit_problem(Some(&queue), limits)))
    }

    async fn queue_depth(&self) -> Result<QueueDepth, SourceError> {
        let name = short(&self.queue).map_err(SourceError::new)?;
        let failed = |error: lapin::Error| {
            let (queue, why) = (&self.queue, reason(&error));
            SourceError::new(format!("cannot count the messages in `{queue}` ({why})"))
        };
        let connecting = async {
            let connection = self.broker.connect().await?.connection;
            let channel = connection.create_channel().await.map_err(failed)?;
            Ok((connection, channel))
        };
        let (connection, channel) = self.depth_connection.take_or(connecting).await?;
        let queue = counts(&channel, name).await.map_err(failed)?;
        self.depth_connection.put((connection, channel));
        // The server reports two zeros instead of an error if a quorum queue's leader takes more than 250 ms.
        if queue.message_count() == 0 && queue.consumer_count() == 0 {
            return Err(SourceError::new(format!(
                "the queue `{}` is either empty and without consumers, or its leader did not respond",
                self.queue
            )));
        }
        Ok(QueueDepth::Ready(queue.message_count().into()))
    }

    async fn open(&self, prefetch: NonZeroUsize) -> Result<Assignment, SourceError> {
        let server = self.broker.connect().await?;
        let subscribing = self.subscribe(server, prefetch);
        tokio::time::timeout(SET_UP_TIMEOUT, subscribing)
            .await
            .map_err(|_| {
                SourceError::new(format!(
                    "subscribing to the RabbitMQ queue `{}` timed out after {SET_UP_TIMEOUT:?}",
                    self.queue
                ))
            })?
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn source() -> RabbitMqSource {
        RabbitMq::new("amqp://localhost").queue("orders")
    }

    fn queue(source: &RabbitMqSource) -> Queue {
        let declared = source.declaration.clone();
        Queue::guess("orders", &declared.unwrap_or(QueueKind::Quorum.into()))
    }

    #[test]
    fn a_queue_is_assumed_to_drop_messages_unless_known_not_to() {
        let quorum = || Declaration::new(QueueKind::Quorum);
        for (source, limit) in [
            (source(), 20),
            (source().declare(quorum().unlimited_deliveries()), 20),
            (source().delivery_limit(u32::MAX), UNLIMITED),
            (
                source().declare(quorum().dead_letter_exchange("dead")),
                UNLIMITED,
            ),
        ] {
            assert_eq!(source.drops_after(&queue(&source)), limit, "{source:?}");
        }
    }

    #[test]
    fn a_source_reports_rabbitmq_capabilities() {
        let capabilities = source().capabilities();
        assert_eq!(capabilities.max_delay, None);
        assert!(capabilities.counts_nacks);
        assert!(!capabilities.orders_by_key);
        assert!(!capabilities.counts_deliveries, "the queue type is unknown");
        let quorum = source().declare(QueueKind::Quorum).capabilities();
        assert!(quorum.counts_deliveries);
        let by_key = source().ordered_by_routing_key().capabilities();
        assert!(by_key.orders_by_key);
        assert_eq!(capabilities.settle_window, Some(Duration::from_secs(1800)));
        let window = Duration::from_secs(60);
        let settle_window = source().settle_window(window).capabilities().settle_window;
        assert_eq!(settle_window, Some(window));
        let settle_window = source().settle_window(None).capabilities().settle_window;
        assert_eq!(settle_window, None);
    }

    #[test]
    fn invalid_settings_are_reported_with_their_fix() {
        let classic = || Declaration::new(QueueKind::Classic);
        let quorum = || Declaration::new(QueueKind::Quorum);
        for (source, says) in [
            (
                RabbitMq::new("amqp://localhost").queue(""),
                "RabbitMq::queue",
            ),
            (
                RabbitMq::new("amqp://localhost").queue("q".repeat(256)),
                "256 bytes",
            ),
            (
                source().declare(quorum().argument("x-delivery-limit", -1)),
                "negative",
            ),
            (source().consumer_tag("t".repeat(256)), "consumer_tag"),
            (source().settle_window(Duration::ZERO), "settle_window"),
            (
                source().declare(quorum().delivery_limit(3)),
                "dead_letter_exchange",
            ),
            (
                source().declare(classic().argument("x-queue-type", "stream")),
                "x-queue-type",
            ),
        ] {
            let problems = source.problems();
            assert_eq!(problems.len(), 1, "{says}: {problems:?}");
            assert!(problems[0].contains(says), "{says}: {problems:?}");
        }
        let right = quorum().delivery_limit(3).dead_letter_exchange("dead");
        assert!(source().declare(right).problems().is_empty());
        assert!(source().declare(QueueKind::Classic).problems().is_empty());
        assert!(source().problems().is_empty());
        assert!(
            source()
                .place_problem(Purpose::Id, &[Place::KeyProperty], false)
                .is_some()
        );
    }

    #[test]
    fn a_delivery_limit_below_the_attempts_is_rejected_with_both_values() {
        let limits = ConsumerLimits::new(NonZeroUsize::MIN, Duration::from_secs(30), 5);
        let declared = |limit: u32| {
            let queue = Declaration::new(QueueKind::Quorum).dead_letter_exchange("dead");
            source().declare(queue.delivery_limit(limit))
        };
        for (source, says) in [
            (declared(4), Some("once it is empty")),
            (declared(5), None),
            (
                source().delivery_limit(4),
                Some("`RabbitMqSource::delivery_limit`"),
            ),
            (source().delivery_limit(5), None),
            (declared(9).delivery_limit(2), None),
            (declared(2).delivery_limit(9), Some("once it is empty")),
            (source(), None),
        ] {
            let problems = Vec::from_iter(source.limit_problem(Some(&queue(&source)), &limits));
            assert_eq!(problems.len(), usize::from(says.is_some()), "{problems:?}");
            for problem in problems {
                for word in [
                    "`orders`",
                    "`x-delivery-limit`",
                    "`max_attempts` is 5",
                    "100 or more",
                    says.unwrap(),
                ] {
                    assert!(problem.contains(word), "{word}: {problem}");
                }
            }
        }
    }

    #[test]
    fn all_problems_are_listed() {
        let source = RabbitMq::new("http://u:secret@h")
            .queue("")
            .settle_window(Duration::ZERO);
        assert_eq!(source.problems().len(), 3);
    }
}
