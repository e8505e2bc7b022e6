//! A RabbitMQ queue as a source: its options, their checks, and subscribing.

use std::num::NonZeroUsize;
use std::time::Duration;

use async_trait::async_trait;
use inbox_core::{
    Assignment, BrokerInfo, Capabilities, ConsumerLimits, IdSource, Reservation, Source,
    SourceError,
};
use lapin::options::{BasicConsumeOptions, BasicQosOptions};
use lapin::types::FieldTable;

use super::amqp::{reason, short};
use super::assignment;
use super::broker::RabbitMq;
use super::declaration::{Declaration, QueueKind, UNLIMITED};
use super::queue::Queue;
use super::renewal::Renewal;
use crate::brokers::common::{id_options, sole_reader};

/// RabbitMQ's `consumer_timeout` unless its operator changed it.
const CONSUMER_TIMEOUT: Duration = Duration::from_secs(30 * 60);

/// The delivery limit of a quorum queue that has none of its own, from RabbitMQ 4.0 on.
const DELIVERY_LIMIT: u32 = 20;

/// How long declaring and subscribing may take, once connected.
const SET_UP_TIMEOUT: Duration = Duration::from_secs(30);

/// A queue of a RabbitMQ server as a source of messages; made by [`RabbitMq::queue`].
///
/// Each time it is opened it makes a connection and a channel of its own and subscribes anew. It does not
/// reconnect by itself, so a delivery of a lost channel is never settled on another one.
///
/// # What becomes of a message
///
/// The properties `message-id`, `type`, `content-type`, `correlation-id` and `timestamp`, the routing key and
/// the headers are in the [`Envelope`](inbox_core::Envelope); the payload is not touched. Texts and byte arrays
/// among the headers keep their bytes, numbers are decimal text, booleans `true` or `false`, tables and arrays
/// JSON; a header without a value is kept as null. A message that is nacked goes to the queue again
/// and is never rejected, for without a dead letter exchange RabbitMQ drops what is rejected.
///
/// The other properties become headers: `content-encoding`, `amqp-reply-to`, `amqp-expiration`, `amqp-user-id`,
/// `amqp-app-id`, `amqp-cluster-id`, `amqp-priority`, `amqp-delivery-mode` unless it is persistent, and `amqp-timestamp`
/// if it is too large to be a time. A producer can write such headers itself, so `amqp-user-id` proves nothing.
///
/// # What it cannot do
///
/// RabbitMQ has no delays, so the runtime delays messages in memory or parks them; see
/// [`settle_window`](Self::settle_window). Properties and header names must be UTF-8: an invalid `message-id` arrives
/// as U+0000 and is refused as an id; elsewhere `?` replaces the bytes that are not ASCII. Headers nested deeper than
/// 64 levels arrive as raw bytes.
///
/// # What is checked
///
/// At start-up and whenever the source is opened: the queue is no stream and not `auto_delete`, and its delivery limit
/// leaves a message that crashes its process all its attempts. Settings that drop waiting messages get a warning.
///
/// AMQP tells a queue's settings only by refusing other ones, so the server logs a `precondition_failed` for each that
/// [`declare`](Self::declare) does not name. A user without the permission *configure* learns only whether it is a
/// stream, and gets a warning. Nobody sees policies.
///
/// # What the server counts
///
/// A quorum queue counts redeliveries (`x-delivery-count`), whatever their cause, and gives a message up beyond its limit:
/// from RabbitMQ 4.0 on 20, unless another is set. So at half of the [limit](Self::delivery_limit) the source publishes a
/// copy to the end of the queue, and then acks the original. For that its user needs the permission *write* on
/// `amq.default`; without it, an error is logged and the message is delivered as it is. The copy has `user-id` and `CC` in
/// the headers `amqp-user-id` and `x-inbox-cc`.
///
/// A queue whose arguments name a dead letter exchange gets no copies, and is left to use it. A message that was
/// dead-lettered and moved back (`x-death`) counts as redelivered.
#[derive(Debug, Clone)]
pub struct RabbitMqSource {
    broker: RabbitMq,
    queue: String,
    declaration: Option<Declaration>,
    consumer_tag: String,
    id_sources: Vec<IdSource>,
    settle_window: Option<Duration>,
    delivery_limit: Option<u32>,
    max_payload: Option<u64>,
    orders_by_routing_key: bool,
}

impl RabbitMq {
    /// A source that consumes the queue `name`.
    pub fn queue(&self, name: impl Into<String>) -> RabbitMqSource {
        RabbitMqSource {
            broker: self.clone(),
            queue: name.into(),
            declaration: None,
            consumer_tag: String::new(),
            id_sources: vec![
                IdSource::CloudEvents,
                IdSource::Property,
                IdSource::Header("message-id".to_owned()),
                IdSource::Header("x-message-id".to_owned()),
            ],
            settle_window: Some(CONSUMER_TIMEOUT),
            delivery_limit: None,
            max_payload: None,
            orders_by_routing_key: false,
        }
    }
}

impl RabbitMqSource {
    /// Declares the queue when the source is opened, so that it is there. Without this the queue must exist.
    #[must_use]
    pub fn declare(mut self, queue: impl Into<Declaration>) -> Self {
        self.declaration = Some(queue.into());
        self
    }

    /// The name under which the server lists the consumer. By default the server chooses one.
    #[must_use]
    pub fn consumer_tag(mut self, tag: impl Into<String>) -> Self {
        self.consumer_tag = tag.into();
        self
    }

    id_options!(
        "a CloudEvent's `source` and `id`, the property `message-id`, the headers `message-id` and `x-message-id`."
    );

    /// The server's `consumer_timeout`, after which it requeues everything unsettled: 30 minutes by default, `None` if
    /// it is disabled. No delivery is delayed in memory for longer.
    #[must_use]
    pub fn settle_window(mut self, window: impl Into<Option<Duration>>) -> Self {
        self.settle_window = window.into();
        self
    }

    /// The queue's delivery limit, if it comes from a policy, which the source cannot see. The default is RabbitMQ 4's: 20.
    /// `u32::MAX` says that the queue drops nothing, because it has no limit or a policy gives it a dead letter exchange.
    /// See [what the server counts](Self#what-the-server-counts).
    #[must_use]
    pub const fn delivery_limit(mut self, limit: u32) -> Self {
        self.delivery_limit = Some(limit);
        self
    }

    /// The server's `max_message_size` in bytes. If it is given, the inbox refuses to start when the database could not
    /// store such a message.
    #[must_use]
    pub const fn max_payload(mut self, bytes: u64) -> Self {
        self.max_payload = Some(bytes);
        self
    }

    /// Uses the routing key (an account, a customer) as the ordering key, unless the handler has an `order_by`.
    ///
    /// Not the default, because in most topologies the routing key names a kind of message, and a queue with a single
    /// kind would then keep a single worker busy.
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

    async fn read_settings(&self, connection: &lapin::Connection) -> Result<Queue, SourceError> {
        let declared = self.declaration.clone();
        let expected = declared.unwrap_or(Declaration::new(QueueKind::Quorum));
        Queue::inspect(connection, &self.queue, &expected).await
    }

    /// After how many redeliveries the queue may drop a message.
    fn drops_after(&self, queue: &Queue) -> i64 {
        // It drops nothing, and would dead-letter a copy under the wrong routing key.
        if queue.has_dead_letter_exchange() {
            return UNLIMITED;
        }
        // On every version, an unseen policy can be lower than the queue's own limit.
        let own = queue.delivery_limit().unwrap_or(UNLIMITED);
        own.min(self.delivery_limit.unwrap_or(DELIVERY_LIMIT).into())
    }

    /// What is wrong with the lowest delivery limit. One that others have set counts only if the `queue` drops by it.
    fn limit_problem(&self, queue: Option<&Queue>, limits: &ConsumerLimits) -> Option<String> {
        let dropping = queue.filter(|queue| !queue.has_dead_letter_exchange());
        let found = dropping.and_then(Queue::delivery_limit);
        let declared = self
            .declaration
            .as_ref()
            .and_then(Declaration::declared_limit);
        let candidates = [
            (declared, "the limit in `Declaration::delivery_limit`"),
            (
                dropping.and(self.delivery_limit).map(i64::from),
                "the queue's policy and the number in `RabbitMqSource::delivery_limit`",
            ),
            (found, "it by making the queue anew"),
        ];
        let (limit, remedy) = candidates
            .into_iter()
            .filter_map(|(limit, remedy)| Some((limit?, remedy)))
            .min()?;
        (limit < UNLIMITED.min(limits.max_attempts.into())).then(|| {
            format!(
                "the RabbitMQ queue `{}` gives a message up after {limit} redeliveries (`x-delivery-limit`), and a handler \
                 may try it {} times (`max_attempts`): raise {remedy}, or lower `max_attempts`",
                self.queue, limits.max_attempts
            )
        })
    }

    async fn subscribe(
        &self,
        connection: lapin::Connection,
        prefetch: NonZeroUsize,
    ) -> Result<Assignment, SourceError> {
        // Checked again, because a caller need not have called `inspect`.
        let queue = self.read_settings(&connection).await?;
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
            .map_err(|error| failed("no channel", &error))?;
        if let Some(declaration) = &self.declaration {
            declaration.declare(&channel, &self.queue, &name).await?;
            if !queue.exists {
                tracing::warn!(
                    queue = self.queue,
                    "there was no such queue, and it is made now; unless this is the first start, check its name"
                );
            }
        } else if !queue.exists {
            return Err(SourceError::new(format!(
                "there is no queue `{}`: create it, correct the name or the virtual host, or let the source make it with \
                 `.declare(QueueKind::Quorum)`",
                self.queue
            )));
        }
        // Saturates, because zero would mean unlimited.
        let prefetch = u16::try_from(prefetch.get()).unwrap_or(u16::MAX);
        channel
            .basic_qos(prefetch, BasicQosOptions { global: false })
            .await
            .map_err(|error| failed("no prefetch", &error))?;
        // In a task, which outlives a dropped opening. If this call is dropped, the client keeps the consumer and its
        // connection for good, and the server gives it messages that nobody reads.
        let subscriber = channel.clone();
        let consuming = tokio::spawn(async move {
            let options = BasicConsumeOptions::default();
            subscriber
                .basic_consume(name, tag, options, FieldTable::default())
                .await
        });
        let consumer = consuming
            .await
            .map_err(|error| SourceError::with_source("the subscription was cut off", error))?
            .map_err(|error| failed("no subscription", &error))?;
        Ok(assignment::new(
            self.queue.clone(),
            connection,
            channel,
            consumer,
            self.counts_deliveries(),
            Renewal::new(&self.broker, &self.queue, self.drops_after(&queue)),
        ))
    }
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
            .orders_by_key(self.orders_by_routing_key);
        capabilities.max_payload = self.max_payload;
        capabilities.settle_window = self.settle_window;
        capabilities
    }

    fn id_sources(&self) -> Vec<IdSource> {
        self.id_sources.clone()
    }

    fn reservations(&self) -> Vec<Reservation> {
        let queue = format!("the RabbitMQ queue `{}`", self.queue);
        vec![sole_reader(&self.broker.locator, &queue)]
    }

    fn problems(&self) -> Vec<String> {
        let mut problems = self.broker.problems();
        if self.queue.is_empty() {
            problems
                .push("the RabbitMQ queue has no name: name it in `RabbitMq::queue`".to_owned());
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
                "the settle window of the RabbitMQ queue `{}` is zero, so nothing could be settled in time: give \
                 `settle_window` the server's consumer_timeout, or `None` where that is switched off",
                self.queue
            ));
        }
        problems
    }

    async fn inspect(&self, limits: &ConsumerLimits) -> Result<BrokerInfo, SourceError> {
        let broker_info = BrokerInfo::new(self.capabilities());
        // This much is known while the server is away.
        if let Some(problem) = self.limit_problem(None, limits) {
            return Ok(broker_info.problems([problem]));
        }
        let queue = self.read_settings(&self.broker.connect().await?).await?;
        Ok(broker_info
            .warnings(queue.warnings())
            .problems(queue.problem())
            .problems(self.limit_problem(Some(&queue), limits)))
    }

    async fn open(&self, prefetch: NonZeroUsize) -> Result<Assignment, SourceError> {
        let connection = self.broker.connect().await?;
        let subscribing = self.subscribe(connection, prefetch);
        tokio::time::timeout(SET_UP_TIMEOUT, subscribing)
            .await
            .map_err(|_| {
                SourceError::new(format!(
                    "RabbitMQ did not let the queue `{}` be consumed within {SET_UP_TIMEOUT:?}",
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
    fn a_queue_is_taken_to_drop_messages_unless_it_is_known_not_to() {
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
    fn a_source_says_what_rabbitmq_can_do() {
        let capabilities = source().capabilities();
        assert_eq!(capabilities.max_delay, None);
        assert!(capabilities.counts_nacks);
        assert!(!capabilities.orders_by_key);
        assert!(!capabilities.counts_deliveries, "nobody said what it is");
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
    fn wrong_settings_are_named_with_their_remedy() {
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
        assert!(source().id_header("x-event-id").problems().is_empty());
    }

    #[test]
    fn a_delivery_limit_below_the_attempts_is_refused_with_both_values() {
        let limits = ConsumerLimits::new(NonZeroUsize::MIN, Duration::from_secs(30), 5);
        let declared = |limit: u32| {
            let queue = Declaration::new(QueueKind::Quorum).dead_letter_exchange("dead");
            source().declare(queue.delivery_limit(limit))
        };
        for (source, says) in [
            (declared(4), Some("`Declaration::delivery_limit`")),
            (declared(5), None),
            (
                source().delivery_limit(4),
                Some("`RabbitMqSource::delivery_limit`"),
            ),
            (source().delivery_limit(5), None),
            (declared(9).delivery_limit(2), None),
            (
                declared(2).delivery_limit(9),
                Some("`Declaration::delivery_limit`"),
            ),
            (source(), None),
        ] {
            let problems = Vec::from_iter(source.limit_problem(Some(&queue(&source)), &limits));
            assert_eq!(problems.len(), usize::from(says.is_some()), "{problems:?}");
            for problem in problems {
                for word in ["`orders`", "`x-delivery-limit`", "5 times", says.unwrap()] {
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
