//! The JetStream source: its options, their checks, and finding or creating its consumer.

use std::num::NonZeroUsize;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, SystemTime};

use async_trait::async_trait;
use inbox_core::adapter::{
    Assignment, BrokerInfo, Capabilities, ConsumerLimits, Gap, Log, QueueDepth, Reservation,
    Source, SourceError,
};
use inbox_core::{Envelope, Place};
use parking_lot::Mutex;
use serde_json::json;

use super::broker::{Nats, is_name};
use super::connection::{ApiError, Connection, ConsumerId};
use super::consumer::ConsumerInfo;
use super::declaration::ConsumerDeclaration;
use super::gap::Positions;
use super::unreadable::Recovery;
use super::{assignment, history, message};
use crate::brokers::common::{IdleConnection, deleted_unread, sole_reader};
use crate::brokers::queue_name;

/// The limit on the delay of a nack. The inbox's own retries do not wait at the server.
const MAX_DELAY: Duration = Duration::from_secs(60);

/// How long the inbox waits for a gap or a queue depth. Every server must get its turn within this time.
pub(super) const CHECK_LIMIT: Duration = Duration::from_secs(5);

/// A source that reads from a durable pull consumer of a JetStream stream.
///
/// Created by [`Nats::consumer`]. The source uses its own connection. If that connection is lost, the inbox reopens
/// the source with a new one and discards pending acks and pull requests. The server redelivers unacked messages after
/// the consumer's `ack_wait`.
///
/// # Examples
///
/// ```
/// use inbox_runtime::brokers::nats::Nats;
///
/// # fn example(pool: sqlx::PgPool) {
/// let orders = Nats::new("nats://localhost").consumer("ORDERS", "billing");
/// let builder = inbox_runtime::Inbox::builder(pool).source("orders", orders);
/// # }
/// ```
///
/// # Acks and retries
///
/// A message is acked after it is processed, recognized as a duplicate, [parked](crate::guide::inbox_pattern#glossary)
/// or dead-lettered. The inbox never terminates a message, because the dead letter holds everything needed to replay
/// it.
///
/// Workers do not wait for the server to confirm an ack, but a shutdown does. Up to `prefetch` acks can be unconfirmed,
/// so the server may count twice that many pending messages. An ack that fails is logged, and causes a duplicate.
///
/// When a handler fails, the message waits for its retry in memory or is parked. It does not wait at the server, where
/// it would count toward `max_ack_pending`. A message that could not be attempted waits in memory, for example during
/// an outage or while another process handles a copy.
///
/// The prefetch limits the number of messages in flight. The source keeps extending their `ack_wait`, unless you call
/// [`without_extension`](Self::without_extension). A handler that hangs is stopped by its own `timeout`.
///
/// Removal markers are acked without calling a handler. A marker has no payload or id, and has either a
/// `Nats-Marker-Reason` header or a `KV-Operation` header of `DEL` or `PURGE`.
///
/// # Envelope
///
/// | Field | Value |
/// |---|---|
/// | id | A CloudEvent's `source` and `id`, or else the `message-id` header, or else `Nats-Msg-Id` |
/// | key | The subject |
/// | type | The `type` header or the CloudEvents type, or else the subject |
/// | content type, correlation id | The `content-type` and `correlation-id` headers |
/// | time | When the stream stored the message |
///
/// The stream sequence number is never used as the id. A producer that resends a message after a lost confirmation can
/// get a new sequence number, because JetStream only deduplicates within the stream's `duplicate_window`.
///
/// A payload without a content type is treated as a structured CloudEvent if it is a JSON object with `specversion`,
/// `id`, `source` and `type`.
///
/// # Checks
///
/// At startup and each time the source opens, the inbox checks that:
///
/// - The stream exists. So does the consumer, unless you [declare](Self::declare) it.
/// - The consumer is a durable pull consumer that uses explicit acks and delivers payloads.
/// - `max_ack_pending` is at least the prefetch.
/// - A [declared](Self::declare) consumer matches its declaration.
/// - The inbox's retention is longer than the stream's `max_age`, or than a declared
///   [redelivery window](crate::SourceConfig::redelivery_window).
/// - `max_deliver` is unlimited. Each restart uses up deliveries of every prefetched message, and a message that
///   reaches a limit is neither redelivered nor dead-lettered.
///
/// A consumer can lose its position if it has `mem_storage` or an `inactive_threshold`, so leave both unset, and the
/// latter in the stream's consumer limits too. It would then skip messages if its `deliver_policy` is `new`, `last` or
/// `last_per_subject`, or the stream has `interest` retention, so the inbox rejects those cases. It warns of other
/// consumers that can lose their position, of in-memory streams, and of size limits that discard old messages. To
/// change a consumer, see [Recreating a consumer](crate::guide::jetstream).
///
/// The user must be allowed to subscribe to `_INBOX.>`. If it has its own prefix instead, pass that to
/// [`Nats::reply_prefix`].
///
/// If `STREAM.INFO` is denied, the stream is not checked, and you must declare the redelivery window. The source cannot
/// work without `CONSUMER.INFO`, because it needs the consumer's `ack_wait`.
///
/// Once per `ack_wait`, the source also checks whether the consumer was changed or recreated, and reopens if it was.
///
/// # Invalid headers
///
/// The NATS client only accepts UTF-8 headers with valid names, and it trims their values. A message with any other
/// header breaks the connection once, so all messages in flight are redelivered. The source then fetches that message
/// through the JSON API and delivers it with its raw headers, which needs permission for `STREAM.MSG.GET`. The same
/// applies to a subject with invalid UTF-8 or whitespace. A carriage return inside a value becomes a space.
#[derive(Debug, Clone)]
pub struct JetStreamSource {
    pub(super) broker: Nats,
    pub(super) consumer: ConsumerId,
    pub(super) declaration: Option<ConsumerDeclaration>,
    is_extended: bool,
    orders_by_subject: bool,
    recovery: Arc<Recovery>,
    /// Whether the source has consumed before, so that a missing consumer has lost its position.
    was_opened: Arc<AtomicBool>,
    /// The positions at the last check for a gap.
    positions: Arc<Mutex<Option<Positions>>>,
    depth_connection: IdleConnection<Connection>,
}

impl Nats {
    /// Creates a source that reads `stream` through the durable pull consumer `name`.
    ///
    /// The consumer must exist, unless you [`declare`](JetStreamSource::declare) it.
    ///
    /// # Examples
    ///
    /// ```
    /// # use inbox_runtime::brokers::nats::Nats;
    /// let orders = Nats::new("nats://localhost").consumer("ORDERS", "billing");
    /// ```
    pub fn consumer(&self, stream: impl Into<String>, name: impl Into<String>) -> JetStreamSource {
        JetStreamSource {
            broker: self.clone(),
            consumer: ConsumerId {
                stream: stream.into(),
                name: name.into(),
            },
            declaration: None,
            is_extended: true,
            orders_by_subject: false,
            recovery: Arc::default(),
            was_opened: Arc::default(),
            positions: Arc::default(),
            depth_connection: IdleConnection::new(),
        }
    }
}

impl JetStreamSource {
    /// Creates the consumer when the source opens, if it does not exist yet.
    ///
    /// By default, the consumer must already exist. The source never creates the stream. If the new consumer's first
    /// message is older than the inbox's retention, the source
    /// [stays closed](crate::guide::sources#where-a-source-starts) instead.
    ///
    /// # Examples
    ///
    /// ```
    /// # use inbox_runtime::brokers::nats::{ConsumerDeclaration, Nats};
    /// # let broker = Nats::new("nats://localhost");
    /// let orders = broker.consumer("ORDERS", "billing").declare(ConsumerDeclaration::new());
    /// ```
    #[must_use]
    pub fn declare(mut self, consumer: ConsumerDeclaration) -> Self {
        self.declaration = Some(consumer);
        self
    }

    /// Disables the automatic extension of `ack_wait` for messages in flight.
    ///
    /// The server then redelivers any message that is not settled within `ack_wait`, including the time it waits for a
    /// worker. This is safe but wasteful. The inbox refuses to start if a handler may run longer than `ack_wait`.
    ///
    /// # Examples
    ///
    /// ```
    /// # use std::time::Duration;
    /// # fn example(broker: inbox_runtime::brokers::nats::Nats) {
    /// let orders = broker.consumer("ORDERS", "billing").without_extension();
    /// # }
    /// ```
    #[must_use]
    pub const fn without_extension(mut self) -> Self {
        self.is_extended = false;
        self
    }

    /// Uses the subject as the ordering key for handlers that have no `order_by`.
    ///
    /// Use this if subjects identify an entity, as in `orders.ACCOUNT`. It is off by default, because most subjects
    /// identify a kind of message.
    ///
    /// `build()` fails unless the consumer [keeps the order](crate::guide::ordering#sources-that-keep-the-order), or
    /// the source is [`unordered`](crate::SourceConfig::unordered). With the settings below, different subjects run
    /// concurrently only in stored mode.
    ///
    /// # Examples
    ///
    /// ```
    /// # use std::time::Duration;
    /// # use inbox_runtime::SourceConfig;
    /// # use inbox_runtime::brokers::nats::{ConsumerDeclaration, Nats};
    /// # fn example(broker: Nats) {
    /// // An ack that is lost in a leader election stops the whole consumer for `ack_wait`.
    /// let one_at_a_time = ConsumerDeclaration::new().max_ack_pending(1).ack_wait(Duration::from_secs(5));
    /// let consumer = broker.consumer("ORDERS", "billing").declare(one_at_a_time);
    /// let orders = SourceConfig::new(consumer.ordered_by_subject()).prefetch(1);
    /// # }
    /// ```
    #[must_use]
    pub const fn ordered_by_subject(mut self) -> Self {
        self.orders_by_subject = true;
        self
    }

    /// Reads the configuration of the consumer and its stream from the server.
    async fn look_up(
        &self,
        connection: &Connection,
        if_missing: IfMissing,
    ) -> Result<ConsumerInfo, SourceError> {
        let id = &self.consumer;
        let failed = |what: &str, error: ApiError| {
            SourceError::new(format!(
                "the {id}: {what} ({error}){}",
                connection.last_error
            ))
        };
        let verb = format!("STREAM.INFO.{}", id.stream);
        let stream = match connection.request(&verb, None).await {
            Err(error) if error.is(ApiError::NO_STREAM) => {
                return Err(SourceError::new(format!(
                    "there is no stream `{}`; create it, or correct its name or the domain passed to `Nats`",
                    id.stream
                )));
            }
            Err(ApiError::Denied(_)) => serde_json::Value::Null,
            response => response
                .map_err(|error| failed("failed to read the stream's configuration", error))?,
        };
        let mut consumer = connection.consumer_info(id).await;
        if matches!(&consumer, Err(error) if error.is(ApiError::NO_CONSUMER)) {
            let declaration = self.declaration.as_ref().ok_or_else(|| self.missing())?;
            if declaration.skips_messages() && self.was_opened.load(Ordering::Relaxed) {
                return Err(SourceError::new(format!(
                    "the {id} no longer exists, and recreating it with the declared `deliver_from` could skip \
                     messages; create it at its first unprocessed message (see \"Moving a source back\" in the \
                     guide), and then remove `deliver_from`"
                )));
            }
            let declared = json!({
                "stream_name": id.stream,
                "config": declaration.config(&id.name),
                // On NATS 2.10 and later, this avoids overwriting a consumer that another process just created.
                "action": "create",
            });
            consumer = match if_missing {
                IfMissing::Assume => Ok(declared),
                IfMissing::Create => {
                    let verb = format!("CONSUMER.DURABLE.CREATE.{}", id.path());
                    let created = connection.request(&verb, Some(&declared)).await;
                    created.map_err(|error| failed("failed to create the consumer", error))?;
                    connection.consumer_info(id).await
                }
            };
        }
        let consumer = consumer
            .map_err(|error| failed("failed to read the consumer's configuration", error))?;
        let max_payload = connection.client.server_info().max_payload as u64;
        let info = ConsumerInfo::new(
            stream["config"].clone(),
            consumer["config"].clone(),
            max_payload,
        );
        Ok(info.created(consumer["created"].clone()))
    }

    async fn find_gap(&self, connection: &Connection) -> Result<Option<Gap>, SourceError> {
        let id = &self.consumer;
        let failed =
            |error| SourceError::new(format!("cannot read the position of the {id} ({error})"));
        // The stream comes first, so that a message that is delivered and removed in between is not a loss.
        let verb = format!("STREAM.INFO.{}", id.stream);
        let stream = match connection.request(&verb, None).await {
            // `inspect` reports this as not checked.
            Err(ApiError::Denied(_)) => return Ok(None),
            response => response.map_err(failed)?,
        };
        let consumer = match connection.consumer_info(id).await {
            Err(error) if error.is(ApiError::NO_CONSUMER) => return Ok(None),
            response => response.map_err(failed)?,
        };
        Ok(Positions::of(&stream, &consumer).and_then(|now| {
            let earlier = self.positions.lock().replace(now.clone());
            let count = now.missed(earlier.as_ref())?;
            Some(deleted_unread(format!("the {id}"), count, now.removed))
        }))
    }

    fn missing(&self) -> SourceError {
        SourceError::new(format!(
            "there is no {}; create it, correct its name, or let the source create it with \
             `.declare(ConsumerDeclaration::new())`",
            self.consumer
        ))
    }
}

const ORDER_REMEDY: &str = "set the JetStream consumer's `max_ack_pending` to 1, call `SourceConfig::prefetch(1)`, \
    and use `mode = \"stored\"` so that keys still run concurrently";

const REDELIVERY_REMEDY: &str = "call `SourceConfig::redelivery_window` with the age of the oldest message that you \
    would ever replay, or set `max_age` on the stream, which deletes older messages even if they are unprocessed";

/// The action to take if a declared consumer does not exist yet.
enum IfMissing {
    /// Checking the configuration must not change the server.
    Assume,
    Create,
}

#[async_trait]
impl Source for JetStreamSource {
    fn system(&self) -> &'static str {
        "nats"
    }

    fn capabilities(&self) -> Capabilities {
        let mut capabilities = Capabilities::new()
            .max_delay(MAX_DELAY)
            // `max_deliver` is unlimited, but a nacked message still counts toward `max_ack_pending`.
            .counts_nacks(true)
            .counts_deliveries(true)
            .has_broker_ids(true)
            .has_fallback_type(true)
            .settle_setting("ack_wait")
            .redelivery_setting("max_age")
            .redelivery_remedy(REDELIVERY_REMEDY)
            .order_remedy(ORDER_REMEDY)
            .orders_by_key(self.orders_by_subject);
        let ack_wait = self
            .declaration
            .as_ref()
            .map(ConsumerDeclaration::ack_wait_or_default);
        if self.is_extended {
            capabilities.lease = ack_wait;
        } else {
            capabilities.settle_window = ack_wait;
        }
        capabilities
    }

    fn id_places(&self) -> Vec<Place> {
        vec![
            Place::CloudEventId,
            Place::header(message::MESSAGE_ID),
            Place::header(message::DEDUPLICATION_ID),
        ]
    }

    fn queue_name(&self) -> Option<String> {
        let broker = self.broker.locator.broker_name(self.system());
        let ConsumerId { stream, name, .. } = &self.consumer;
        let queue = format!("the consumer `{name}` of the stream `{stream}`");
        Some(queue_name::join(&queue, &broker))
    }

    fn log(&self) -> Option<&dyn Log> {
        Some(self)
    }

    fn reservations(&self) -> Vec<Reservation> {
        vec![sole_reader(
            self.broker.account(),
            &format!("the {}", self.consumer),
        )]
    }

    fn read(&self, message: Envelope) -> Envelope {
        message::with_properties(message)
    }

    fn problems(&self) -> Vec<String> {
        let mut problems = self.broker.problems();
        let ConsumerId { stream, name } = &self.consumer;
        for (what, name) in [("stream", stream), ("consumer", name)] {
            if !is_name(name) {
                problems.push(format!(
                    "`{}` is not a valid JetStream {what} name; change it in `Nats::consumer`",
                    name.escape_debug()
                ));
            }
        }
        if let Some(declaration) = &self.declaration {
            problems.extend(declaration.problem(&self.consumer.name));
        }
        problems
    }

    async fn gap(&self) -> Result<Option<Gap>, SourceError> {
        let connection = self.broker.connect_from(0, CHECK_LIMIT).await?;
        self.find_gap(&connection).await
    }

    async fn old_history(&self, cutoff: SystemTime) -> Result<Option<String>, SourceError> {
        let (id, Some(declaration)) = (&self.consumer, &self.declaration) else {
            return Ok(None);
        };
        let connection = self.broker.connect().await?;
        let history = history::find(&connection, id, declaration, cutoff).await;
        history.map_err(|error| {
            SourceError::new(format!(
                "cannot check whether the {id} would rerun old messages ({error}); allow that request, or create the \
                 consumer yourself"
            ))
        })
    }

    async fn inspect(&self, limits: &ConsumerLimits) -> Result<BrokerInfo, SourceError> {
        let connection = self.broker.connect().await?;
        let info = self.look_up(&connection, IfMissing::Assume).await?;
        let capabilities = info.refine(
            self.capabilities(),
            self.is_extended,
            limits.redelivery_window,
        );
        let problems = info.problems(
            &self.consumer.name,
            self.declaration.as_ref(),
            limits.prefetch,
        );
        let mut broker_info = BrokerInfo::new(capabilities).problems(problems);
        let ConsumerId { stream, name } = &self.consumer;
        if !info.is_stream_known() {
            let subject = connection.subject(&format!("STREAM.INFO.{stream}"));
            let why = ApiError::Denied(subject).to_string();
            broker_info = broker_info
                .not_checked(
                    "the stream's settings, and whether it deletes unread messages",
                    &why,
                )
                .unknown_window(why);
        }
        let settings = info.lossy_settings();
        if !settings.is_empty() {
            broker_info.warnings.push(format!(
                "the stream `{stream}` can drop unprocessed messages because of {settings:?}; use file storage with the \
                 default `persist_mode`, and set `discard` so that a full stream rejects new messages"
            ));
        }
        if let Some(when) = info.loses_position() {
            broker_info.warnings.push(format!(
                "the consumer `{name}` loses its position {when}, and the whole stream is then redelivered; {}",
                info.recreate("without that setting")
            ));
        }
        Ok(broker_info)
    }

    async fn queue_depth(&self) -> Result<QueueDepth, SourceError> {
        let id = &self.consumer;
        let connecting = self.broker.connect_from(0, CHECK_LIMIT);
        let connection = self.depth_connection.take_or(connecting).await?;
        let consumer = connection.consumer_info(id).await.map_err(|error| {
            SourceError::new(format!("cannot count the messages of the {id} ({error})"))
        })?;
        self.depth_connection.put(connection);
        // `num_ack_pending` is left out, because it includes the messages that were nacked with a delay.
        let ready = consumer["num_pending"].as_u64();
        Ok(ready.map_or(QueueDepth::Unknown, QueueDepth::Ready))
    }

    async fn open(&self, prefetch: NonZeroUsize) -> Result<Assignment, SourceError> {
        let connection = self.broker.connect().await?;
        let info = self.look_up(&connection, IfMissing::Create).await?;
        // Checked again, because a caller need not have called `inspect`.
        let problems = info.problems(&self.consumer.name, self.declaration.as_ref(), prefetch);
        if !problems.is_empty() {
            return Err(SourceError::new(problems.join("; ")));
        }
        // A consumer that was just created has no earlier positions, with which the next check could compare.
        if self.positions.lock().is_none() && info.is_stream_known() {
            let _ = self.find_gap(&connection).await;
        }
        self.was_opened.store(true, Ordering::Relaxed);
        let (id, recovery) = (self.consumer.clone(), Arc::clone(&self.recovery));
        assignment::open(connection, id, info, prefetch, self.is_extended, recovery).await
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn source() -> JetStreamSource {
        Nats::new("nats://localhost").consumer("ORDERS", "billing")
    }

    #[test]
    fn a_source_reports_jetstream_capabilities() {
        let capabilities = source().capabilities();
        assert_eq!(capabilities.max_delay, Some(Duration::from_secs(60)));
        assert!(capabilities.counts_nacks);
        assert!(!capabilities.orders_by_key);
        assert_eq!(capabilities.settle_window, None, "it is extended");
        assert_eq!(capabilities.redelivery_window, None, "not known yet");
        assert!(source().ordered_by_subject().capabilities().orders_by_key);
        let hour = Duration::from_secs(60 * 60);
        let plain = source().without_extension();
        assert_eq!(plain.capabilities().settle_window, None, "not known yet");
        let declared = plain.declare(ConsumerDeclaration::new().ack_wait(hour));
        assert_eq!(declared.capabilities().settle_window, Some(hour));
    }

    #[test]
    fn invalid_settings_are_reported_with_their_fix() {
        let broker = Nats::new("nats://localhost");
        for (source, says) in [
            (broker.consumer("", "billing"), "JetStream stream"),
            (broker.consumer("OR.DERS", "billing"), "`OR.DERS`"),
            (broker.consumer("ORDERS", "bil ling"), "`bil ling`"),
            (broker.consumer("ORDERS", "*"), "JetStream consumer"),
            (
                source().declare(ConsumerDeclaration::new().ack_wait(Duration::MAX)),
                "`ack_wait`",
            ),
        ] {
            let problems = source.problems();
            assert_eq!(problems.len(), 1, "{says}: {problems:?}");
            assert!(problems[0].contains(says), "{says}: {problems:?}");
        }
        assert!(
            source()
                .declare(ConsumerDeclaration::new())
                .problems()
                .is_empty()
        );
        assert_eq!(Nats::new("").consumer("", "").problems().len(), 3);
    }
}
