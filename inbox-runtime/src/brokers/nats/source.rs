//! A JetStream consumer as a source: its options, their checks, and finding or creating it.

use std::num::NonZeroUsize;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::Duration;

use async_trait::async_trait;
use inbox_core::{
    Assignment, BrokerInfo, Capabilities, ConsumerLimits, IdSource, Reservation, Source,
    SourceError,
};
use serde_json::json;

use super::broker::{Nats, is_name};
use super::connection::{ApiError, Connection, ConsumerId};
use super::consumer::ConsumerInfo;
use super::declaration::ConsumerDeclaration;
use super::{assignment, message};
use crate::brokers::common::{id_options, sole_reader};

const MAX_DELAY: Duration = Duration::from_secs(60);

/// A durable pull consumer of a JetStream stream as a source of messages; made by [`Nats::consumer`].
///
/// Each time it is opened, it makes a connection of its own. When that is lost, the runtime opens the source again;
/// stale acks and pull requests are never carried over. Unsettled messages come again after the consumer's `ack_wait`.
///
/// # What becomes of a message
///
/// It is acked once it is processed, found to be a duplicate, parked or dead-lettered, and the inbox waits for the
/// server to confirm each ack. A message is never terminated: the dead letter keeps all that JetStream would forget.
///
/// After a handler's failure, a message is nacked if its delay is at most a minute, and parked otherwise. One that
/// could not be tried (an outage, a copy in flight elsewhere) is delayed in memory. At most the prefetch is in flight,
/// and the source extends the `ack_wait` of these messages (see [`without_extension`](Self::without_extension)). A
/// handler that hangs is ended by its own `timeout`.
///
/// Markers of removed messages (`Nats-Marker-Reason`, or a `KV-Operation` of `DEL` or `PURGE`, without payload and id) are
/// acked, and no handler sees them.
///
/// # The envelope
///
/// The subject is its key, and also its type where neither a header `type` nor CloudEvents say one. The headers
/// `content-type` and `correlation-id` are the properties of these names. The time is the one at which the stream stored
/// the message. The id is a CloudEvent's `source` and `id`, else `Nats-Msg-Id`; never its place in the stream: a
/// producer that sends again after a lost confirm gets another one, and `Nats-Msg-Id` keeps JetStream itself from storing it
/// twice for some minutes only.
///
/// A JSON object with `specversion`, `id`, `source` and `type` that comes without a content type is a structured CloudEvent.
///
/// # What is checked
///
/// At start-up and whenever the source is opened: stream and consumer exist; the consumer is a durable pull consumer
/// with explicit acks and whole payloads; `max_ack_pending` is at least the prefetch; a [declared](Self::declare)
/// consumer matches its declaration; and the inbox's retention outlasts the stream's `max_age` (see
/// [`redelivery_window`](Self::redelivery_window)). `max_deliver` must exceed the handlers' `max_attempts` and is best
/// unlimited, because every crash uses up a delivery; with a limit, retries are delayed in memory or parked instead of
/// nacked. Once per `ack_wait` the source checks whether the consumer was changed or recreated, and reopens if so.
///
/// # Odd headers
///
/// The client accepts only UTF-8 headers with valid names, and trims their values. Any other message breaks the
/// connection once, so everything in flight is redelivered. The source then fetches that message through the JSON API
/// and delivers it with its raw headers.
#[derive(Debug, Clone)]
pub struct JetStreamSource {
    broker: Nats,
    consumer: ConsumerId,
    declaration: Option<ConsumerDeclaration>,
    id_sources: Vec<IdSource>,
    is_extended: bool,
    max_delay: Duration,
    redelivery_window: Option<Duration>,
    orders_by_subject: bool,
    /// The last assignment was lost, perhaps to a message that the client cannot read.
    was_lost: Arc<AtomicBool>,
}

impl Nats {
    /// A source of the messages that the durable pull consumer `name` delivers of `stream`.
    pub fn consumer(&self, stream: impl Into<String>, name: impl Into<String>) -> JetStreamSource {
        JetStreamSource {
            broker: self.clone(),
            consumer: ConsumerId {
                stream: stream.into(),
                name: name.into(),
            },
            declaration: None,
            id_sources: vec![
                IdSource::CloudEvents,
                IdSource::Header(message::MESSAGE_ID.to_owned()),
            ],
            is_extended: true,
            max_delay: MAX_DELAY,
            redelivery_window: None,
            orders_by_subject: false,
            was_lost: Arc::default(),
        }
    }
}

impl JetStreamSource {
    /// Makes the consumer when the source is opened, if it is not there. Without this it must exist. The stream must exist
    /// in any case.
    #[must_use]
    pub fn declare(mut self, consumer: ConsumerDeclaration) -> Self {
        self.declaration = Some(consumer);
        self
    }

    id_options!("a CloudEvent's `source` and `id`, the header `Nats-Msg-Id`.");

    /// Does not extend `ack_wait`. A message that is not settled in time, including its wait for a worker, is
    /// redelivered, which is safe but wasteful. The inbox refuses to start if a handler may run for longer than
    /// `ack_wait`.
    #[must_use]
    pub const fn without_extension(mut self) -> Self {
        self.is_extended = false;
        self
    }

    /// The longest retry delay that is left to the server; longer ones wait in memory or in the database. The default
    /// is a minute, because a delayed message counts towards `max_ack_pending`.
    #[must_use]
    pub const fn max_delay(mut self, delay: Duration) -> Self {
        self.max_delay = delay;
        self
    }

    /// Your promise of how far back the stream is ever replayed, by a new or reset consumer. Without it, the inbox's
    /// retention must outlast the stream's `max_age`.
    #[must_use]
    pub const fn redelivery_window(mut self, window: Duration) -> Self {
        self.redelivery_window = Some(window);
        self
    }

    /// Uses the subject (`orders.ACCOUNT`) as the ordering key, unless the handler has an `order_by`. Not the default,
    /// because most subjects name a kind of message.
    #[must_use]
    pub const fn ordered_by_subject(mut self) -> Self {
        self.orders_by_subject = true;
        self
    }

    /// The consumer and its stream as the server has them.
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
                    "there is no stream `{}`: create it, or correct its name or the domain given to `Nats`",
                    id.stream
                )));
            }
            response => {
                response.map_err(|error| failed("the stream cannot be looked at", error))?
            }
        };
        let mut consumer = connection.consumer_info(id).await;
        if matches!(&consumer, Err(error) if error.is(ApiError::NO_CONSUMER)) {
            let declaration = self.declaration.as_ref().ok_or_else(|| self.missing())?;
            let declared = json!({
                "stream_name": id.stream,
                "config": declaration.config(&id.name),
                // From 2.10 on, this leaves a consumer alone that another process has just created.
                "action": "create",
            });
            consumer = match if_missing {
                IfMissing::Assume => Ok(declared),
                IfMissing::Create => {
                    let verb = format!("CONSUMER.DURABLE.CREATE.{}", id.path());
                    let created = connection.request(&verb, Some(&declared)).await;
                    created.map_err(|error| failed("it cannot be made as declared", error))?;
                    connection.consumer_info(id).await
                }
            };
        }
        let consumer =
            consumer.map_err(|error| failed("the consumer cannot be looked at", error))?;
        let max_payload = connection.client.server_info().max_payload as u64;
        let info = ConsumerInfo::new(
            stream["config"].clone(),
            consumer["config"].clone(),
            max_payload,
        );
        Ok(info.created(consumer["created"].clone()))
    }

    fn missing(&self) -> SourceError {
        SourceError::new(format!(
            "there is no {}: create it, correct its name, or let the source make it with \
             `.declare(ConsumerDeclaration::new())`",
            self.consumer
        ))
    }
}

/// What to do about a declared consumer that does not exist yet.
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
            .max_delay(self.max_delay)
            // Towards `max_deliver`.
            .counts_nacks(true)
            .counts_deliveries(true)
            .settle_setting("ack_wait")
            .redelivery_setting("max_age")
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

    fn id_sources(&self) -> Vec<IdSource> {
        self.id_sources.clone()
    }

    fn reservations(&self) -> Vec<Reservation> {
        vec![sole_reader(
            self.broker.account(),
            &format!("the {}", self.consumer),
        )]
    }

    fn problems(&self) -> Vec<String> {
        let mut problems = self.broker.problems();
        let ConsumerId { stream, name } = &self.consumer;
        for (what, name) in [("stream", stream), ("consumer", name)] {
            if !is_name(name) {
                problems.push(format!(
                    "`{}` cannot be the name of a JetStream {what}: change it in `Nats::consumer`",
                    name.escape_debug()
                ));
            }
        }
        if let Some(declaration) = &self.declaration {
            problems.extend(declaration.problem(&self.consumer.name));
        }
        problems
    }

    async fn inspect(&self, limits: &ConsumerLimits) -> Result<BrokerInfo, SourceError> {
        let connection = self.broker.connect().await?;
        let info = self.look_up(&connection, IfMissing::Assume).await?;
        let capabilities = info.refine(
            self.capabilities(),
            self.is_extended,
            self.redelivery_window,
        );
        let problems = info.problems(&self.consumer.name, self.declaration.as_ref(), limits);
        let mut broker_info = BrokerInfo::new(capabilities).problems(problems);
        let ConsumerId { stream, name } = &self.consumer;
        let settings = info.lossy_settings();
        if !settings.is_empty() {
            broker_info.warnings.push(format!(
                "the stream `{stream}` can drop messages before they are processed, by {settings:?}: keep it in files, and \
                 let its limits refuse new messages (`discard`)"
            ));
        }
        if let Some(when) = info.loses_position() {
            broker_info.warnings.push(format!(
                "the consumer `{name}` forgets its place {when}, and all that the stream holds then comes again: make it \
                 without, or keep claims for as long as the stream keeps messages"
            ));
        }
        Ok(broker_info)
    }

    async fn open(&self, prefetch: NonZeroUsize) -> Result<Assignment, SourceError> {
        let connection = self.broker.connect().await?;
        let info = self.look_up(&connection, IfMissing::Create).await?;
        // Checked again, because a caller need not have called `inspect`.
        let limits = ConsumerLimits::new(prefetch, Duration::ZERO, 0);
        let problems = info.problems(&self.consumer.name, self.declaration.as_ref(), &limits);
        if !problems.is_empty() {
            return Err(SourceError::new(problems.join("; ")));
        }
        let (id, was_lost) = (self.consumer.clone(), Arc::clone(&self.was_lost));
        assignment::open(connection, id, info, prefetch, self.is_extended, was_lost).await
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn source() -> JetStreamSource {
        Nats::new("nats://localhost").consumer("ORDERS", "billing")
    }

    #[test]
    fn a_source_says_what_jetstream_can_do() {
        let capabilities = source().capabilities();
        assert_eq!(capabilities.max_delay, Some(Duration::from_secs(60)));
        assert!(capabilities.counts_nacks);
        assert!(!capabilities.orders_by_key);
        assert_eq!(capabilities.settle_window, None, "it is extended");
        assert_eq!(capabilities.redelivery_window, None, "not known yet");
        assert!(source().ordered_by_subject().capabilities().orders_by_key);
        let hour = Duration::from_secs(60 * 60);
        assert_eq!(
            source().max_delay(hour).capabilities().max_delay,
            Some(hour)
        );
        let plain = source().without_extension();
        assert_eq!(plain.capabilities().settle_window, None, "not known yet");
        let declared = plain.declare(ConsumerDeclaration::new().ack_wait(hour));
        assert_eq!(declared.capabilities().settle_window, Some(hour));
    }

    #[test]
    fn wrong_settings_are_named_with_their_remedy() {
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
