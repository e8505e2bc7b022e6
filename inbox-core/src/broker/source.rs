//! Receiving messages from a broker: the contract of an adapter.

use std::fmt;
use std::num::NonZeroUsize;
use std::sync::Arc;
use std::time::SystemTime;

use async_trait::async_trait;

use super::capabilities::{BrokerInfo, Capabilities, ConsumerLimits};
use super::delivery::Delivery;
use super::depth::QueueDepth;
use super::gap::Gap;
use super::log::Log;
use super::reservation::Reservation;
use super::settle::Settle;
use super::source_error::SourceError;
use crate::message::{Envelope, Place};

/// A source of messages, such as a queue, topic or stream.
///
/// A `Source` only holds configuration, and [`Source::open`] connects. Whenever an [`Assignment`] ends, the inbox
/// opens the source again, with backoff. An adapter must therefore report a lost connection instead of reconnecting.
///
/// # The contract of an adapter
///
/// An adapter implements this trait, [`Deliveries`] and [`Settle`]. It reports the broker's behavior, and leaves
/// storing messages and all decisions about them to the inbox. The `inbox-conformance` crate tests an adapter against
/// a real broker.
///
/// **Never ack automatically.** Only [`Disposition::Ack`](crate::adapter::Disposition::Ack) may remove a message from
/// the broker, so turn off automatic acks and offset commits. When an assignment is dropped, stopped or lost, its
/// unsettled messages must be redelivered to the next one, at the latest when their [lease](Capabilities::lease)
/// expires. This includes messages that the client library buffered but never yielded.
///
/// **Expect explicit nacks.** Many brokers do not redeliver an unacknowledged message while the connection is open. The
/// runtime therefore acks each delivery, nacks it, or retries it from memory. It nacks a broker's delivery only when
/// half of the [settle window](Capabilities::settle_window) has passed, at a pause, or at shutdown. A nack is never a
/// rejection. The inbox stores its own dead letters, so the adapter must never tell the broker to drop or move a
/// message.
///
/// **Report delivery limits.** A broker's delivery count also increases when a connection drops, so it is never
/// compared with `max_attempts`. The inbox uses the count and the [`redelivered`](Delivery::redelivered) flag to
/// detect messages that may have crashed or failed before. Each restart uses up deliveries of every prefetched message,
/// so a limit is not safe merely because it exceeds `max_attempts`. In [`inspect`](Self::inspect), report any limit at
/// which a message would be dropped as a problem. If the broker moves the message to a dead-letter queue instead, warn
/// of a limit below 100.
///
/// **Tie tokens to their assignment.** A revoked, unknown or used token must settle nothing, on this assignment or a
/// later one. A delivery tag is not a valid token, because tags restart on each channel. Use a process-wide counter,
/// for example, or a position in a log, which always refers to the same record.
///
/// **Leave reconnecting to the inbox.** When the assignment is lost, [`Deliveries::next`] must return an error, even
/// if the prefetch limit is reached, and yield nothing afterward. Turn off the client library's automatic recovery, or
/// report the end of its session. From then on, [`Settle::settle`] returns
/// [`SettleError::Gone`](crate::adapter::SettleError::Gone) and [`Settle::is_gone`] returns `true`, so that queued
/// deliveries are not started.
///
/// **Respect the prefetch limit.** An assignment must never have more than `prefetch` unsettled deliveries, across all
/// partitions. If the client library fetches more, hold them back. If the broker expects regular polling, keep polling
/// while the inbox takes no deliveries.
///
/// **Send heartbeats.** If the broker has a [lease](Capabilities::lease), renew it for every unsettled delivery from a
/// background task, at least three times per lease period. Stop when the assignment ends, so that the messages of a
/// dead process are redelivered.
///
/// **Yield each message once for all consumers.** The inbox runs every consumer and settles the delivery when the
/// last one finishes. If any of them parked or dead-lettered the message, the delivery is eventually acked and never
/// nacked.
///
/// **Leave ordering to the inbox.** If the source sets [`orders_by_key`](Capabilities::orders_by_key), messages with
/// the same [`Envelope::key`](crate::Envelope::key) run in the order in which the adapter yields them, also through
/// retries. After the inbox has nacked one of them, it stops the assignment and opens the source again. The order then
/// holds if the source [redelivers in order](Capabilities::redelivers_in_order).
///
/// **Skip control records.** Settle the deletion markers and transaction markers that the server writes, and do not
/// yield them.
///
/// **Do not alter messages.** Pass on the payload exactly as the producer sent it, even if it is empty. If the id is
/// missing, do not substitute a delivery tag, an offset or a broker-assigned id. An identity that survives
/// redeliveries belongs in [`Envelope::broker_id`](crate::Envelope::broker_id()). If the client library cannot
/// represent an id, yield an invalid id, never a different valid one.
#[diagnostic::on_unimplemented(
    message = "`{Self}` is not a source of messages",
    label = "not a source",
    note = "create a source with one of the adapters in `inbox_runtime::brokers`, for example `RabbitMq::new(\"amqp://localhost\").queue(\"orders\")`"
)]
#[async_trait]
pub trait Source: std::any::Any + Send + Sync {
    /// Returns OpenTelemetry's name for the messaging system, such as `rabbitmq` or `kafka`.
    fn system(&self) -> &'static str;

    /// Returns the capabilities that are known without contacting the broker.
    fn capabilities(&self) -> Capabilities;

    /// Returns the places to search for a message's id, in order, unless the application names others.
    fn id_places(&self) -> Vec<Place>;

    /// Returns the reason why a value of this source's messages cannot be read from `places`. Defaults to `None`.
    ///
    /// `build()` calls this for each value that is configured for the source, and for the `id` and `created_at` options
    /// of its handlers. The places are searched in order, in the result of a transform if `is_transformed`.
    fn place_problem(
        &self,
        purpose: Purpose,
        places: &[Place],
        is_transformed: bool,
    ) -> Option<String> {
        let _ = (purpose, places, is_transformed);
        None
    }

    /// Names the origin of [`Place::IdProperty`] if the source generates that id. Defaults to `None`.
    ///
    /// The name becomes part of each consumer's id rule. Include every setting that affects the id, so that `build()`
    /// notices a change.
    ///
    /// # Examples
    ///
    /// ```
    /// # struct Schedule { name: String }
    /// # impl Schedule {
    /// fn id_origin(&self) -> Option<String> {
    ///     Some(format!("tick:{}", self.name))
    /// }
    /// # }
    /// ```
    fn id_origin(&self) -> Option<String> {
        None
    }

    /// Derives from a message's payload and headers what this source would derive from a real delivery.
    ///
    /// The test kit calls this for each message, because it replaces the source with an in-memory queue. Implement it
    /// if your source unwraps payloads, or reads an envelope's fields from the headers or the body. Keep the fields
    /// for which you find no value. The default implementation returns `message`.
    ///
    /// # Examples
    ///
    /// ```
    /// # use inbox_core::Envelope;
    /// # struct Feed;
    /// # impl Feed {
    /// fn read(&self, mut message: Envelope) -> Envelope {
    ///     message.message_type = message.text_at("/event").or(message.message_type);
    ///     message
    /// }
    /// # }
    /// ```
    fn read(&self, message: Envelope) -> Envelope {
        message
    }

    /// Validates the configuration without connecting. Each returned problem names the value and the remedy.
    fn problems(&self) -> Vec<String> {
        Vec::new()
    }

    /// Returns the resources that no other source of the inbox may use, without connecting. Defaults to none.
    fn reservations(&self) -> Vec<Reservation> {
        Vec::new()
    }

    /// Names the broker and the queue or group whose messages this source shares with other processes.
    ///
    /// The inbox raises an alert if processes with the same name run different consumers. Operators see the name, so it
    /// must not contain credentials. Defaults to `None`, which disables the alert.
    ///
    /// In a name like `orders on kafka:a,b`, the part after `on` is compared as a
    /// [broker name](crate::adapter::Publisher::broker_name).
    fn queue_name(&self) -> Option<String> {
        None
    }

    /// Names each queue that this source reads, in the form of [`queue_name`](Self::queue_name), which is the default.
    ///
    /// The inbox records what each build reads from them, and keeps messages for the consumers that a process lacks.
    /// It does neither for a source that names no queue. The part before `on` identifies the queue, so it must keep
    /// its wording, and must not contain an address.
    ///
    /// # Examples
    ///
    /// ```
    /// # fn example(source: impl inbox_core::adapter::Source) {
    /// println!("reading {}", source.queues().join(" and "));
    /// # }
    /// ```
    fn queues(&self) -> Vec<String> {
        Vec::from_iter(self.queue_name())
    }

    /// Returns the index of the one of [`queues`](Self::queues) that a message is from. Defaults to the first.
    ///
    /// # Examples
    ///
    /// ```
    /// # fn example(source: impl inbox_core::adapter::Source, message: inbox_core::Envelope) {
    /// let queue = source.queue_of(&message).map(|index| source.queues().remove(index));
    /// # }
    /// ```
    fn queue_of(&self, message: &Envelope) -> Option<usize> {
        let _ = message;
        Some(0)
    }

    /// Returns the source's log, if its broker keeps acknowledged messages. Defaults to `None`.
    ///
    /// # Examples
    ///
    /// ```
    /// # fn example(source: impl inbox_core::adapter::Source) {
    /// let can_rewind = source.log().is_some();
    /// # }
    /// ```
    fn log(&self) -> Option<&dyn Log> {
        None
    }

    /// Counts the messages that wait in the whole queue or consumer group. Defaults to [`QueueDepth::Unknown`].
    ///
    /// The inbox calls this method once per report interval, whether or not the source is open. It must not disturb an
    /// assignment, and should reuse its connection.
    ///
    /// # Errors
    ///
    /// Returns an error if the request fails. The inbox shows the backlog as unknown, and keeps consuming.
    ///
    /// # Cancel safety
    ///
    /// Implementations must be cancel safe. The inbox drops the future after 5 seconds, and at shutdown.
    async fn queue_depth(&self) -> Result<QueueDepth, SourceError> {
        Ok(QueueDepth::Unknown)
    }

    /// Looks for messages that the source can no longer deliver. Returns `None` if nothing proves a loss.
    ///
    /// The inbox calls this method before each [`open`](Self::open), and every 15 seconds.
    ///
    /// # Errors
    ///
    /// Returns an error if the check could not run. The inbox logs a warning, and keeps consuming.
    async fn gap(&self) -> Result<Option<Gap>, SourceError> {
        Ok(None)
    }

    /// Waits until an assignment has read past gaps, which [`gap`](Self::gap) can then no longer find.
    ///
    /// The default implementation waits forever.
    ///
    /// # Cancel safety
    ///
    /// Implementations must be cancel safe. Dropping the future must not lose a gap.
    async fn skipped(&self) -> Vec<Gap> {
        std::future::pending().await
    }

    /// Checks whether [`open`](Self::open) would choose its own start, at a message from before `cutoff`.
    ///
    /// That happens if the broker keeps acked messages, and has no position for this source. The result names what is
    /// missing, and the broker's commands that set a position. The inbox then raises an alert and keeps the source
    /// closed, because the claims of such messages may have been purged. A position that exists is always accepted.
    ///
    /// Put a placeholder into those commands, never a position or a time: the purge continues while the alert waits for
    /// an operator. The inbox calls this method twice before each open: with the current time, to find out whether it
    /// must read the progress of the purge, and then with the actual cutoff.
    ///
    /// Defaults to `None`, which is right for a queue. This method must not create a position.
    ///
    /// # Errors
    ///
    /// Returns an error if the check could not run. The source stays closed until it can.
    async fn old_history(&self, cutoff: SystemTime) -> Result<Option<String>, SourceError> {
        let _ = cutoff;
        Ok(None)
    }

    /// Reads the broker's settings, such as its retention, without changing them.
    ///
    /// The inbox calls this method during `build()`, where a problem fails the build. It calls it again before each
    /// [`open`](Self::open), where a problem keeps the source closed until it is fixed. The default implementation
    /// returns [`capabilities`](Self::capabilities) without contacting the broker.
    ///
    /// If the broker withholds a setting, report that with [`BrokerInfo::not_checked`], and also with
    /// [`BrokerInfo::unknown_window()`] if the redelivery window depends on it.
    ///
    /// # Errors
    ///
    /// Returns an error if the broker is unreachable. Startup then continues with [`capabilities`](Self::capabilities),
    /// because a broker may start later than its consumers.
    async fn inspect(&self, _limits: &ConsumerLimits) -> Result<BrokerInfo, SourceError> {
        Ok(BrokerInfo::new(self.capabilities()))
    }

    /// Connects and starts consuming, with at most `prefetch` unsettled deliveries.
    ///
    /// This may be called any number of times, and several assignments may be active at the same time. Dropping both
    /// halves of an assignment must end it.
    ///
    /// # Errors
    ///
    /// Returns an error if the source cannot be opened. The inbox logs it and retries.
    ///
    /// # Cancel safety
    ///
    /// Implementations must be cancel safe. The inbox may drop the future at any await point.
    async fn open(&self, prefetch: NonZeroUsize) -> Result<Assignment, SourceError>;
}

/// The value that the inbox reads from a place. See [`Source::place_problem`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum Purpose {
    /// The message id.
    Id,
    /// The tenant.
    Tenant,
    /// The creation time.
    CreatedAt,
    /// The message type.
    Type,
    /// The key.
    Key,
}

impl Purpose {
    /// Returns `true` if a copy with another value could count as a new message.
    #[must_use]
    pub const fn is_identity(self) -> bool {
        matches!(self, Self::Id | Self::Tenant | Self::CreatedAt)
    }
}

/// Names the value for an error message, such as `creation time`.
impl fmt::Display for Purpose {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Id => "id",
            Self::Tenant => "tenant",
            Self::CreatedAt => "creation time",
            Self::Type => "type",
            Self::Key => "key",
        })
    }
}

/// An open stream of deliveries and the handle that settles them, such as an AMQP channel or a set of partitions.
///
/// Each delivery has a [`SettleToken`](crate::adapter::SettleToken), which the inbox uses to ack or nack it. When an
/// assignment ends, its tokens are revoked. They cannot be used with another assignment.
#[non_exhaustive]
pub struct Assignment {
    /// The stream of deliveries.
    pub deliveries: Box<dyn Deliveries>,
    /// The handle that settles them.
    pub settle: Arc<dyn Settle>,
}

impl Assignment {
    /// Creates an assignment from its two halves.
    #[must_use]
    pub fn new(deliveries: Box<dyn Deliveries>, settle: Arc<dyn Settle>) -> Self {
        Self { deliveries, settle }
    }
}

impl fmt::Debug for Assignment {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Assignment")
    }
}

/// The half of an [`Assignment`] that yields its deliveries.
#[async_trait]
pub trait Deliveries: Send {
    /// Returns the next delivery, or `None` if the assignment ended normally.
    ///
    /// Waits while `prefetch` deliveries are unsettled. The inbox still calls it then, in order to notice a lost
    /// assignment.
    ///
    /// # Errors
    ///
    /// Returns an error if the assignment is lost. It yields no deliveries after that.
    ///
    /// # Cancel safety
    ///
    /// Implementations must be cancel safe. Dropping the future must not lose a delivery that was received from the
    /// broker.
    async fn next(&mut self) -> Result<Option<Delivery>, SourceError>;

    /// Stops receiving deliveries. Those already yielded can still be settled.
    ///
    /// The inbox calls this at a shutdown and at a pause, and waits up to five seconds for it. It then settles the
    /// remaining deliveries, and drops the assignment. Calling this again has no effect.
    ///
    /// A graceful stop must never be worse than a kill:
    ///
    /// - **Keep the order.** If the broker gives a queue or a partition to one consumer at a time, release it only once
    ///   no yielded delivery is unsettled. Otherwise, the next consumer would overtake them. Do that here if none is
    ///   left, or else in the last call of [`Settle::settle`]. On any other queue, return the buffered messages
    ///   immediately.
    /// - **Leave nothing to expire.** Give up leases and leave the group explicitly, even if this consumer has no
    ///   messages, so that the others need not wait for a timeout. The process may exit as soon as the last call
    ///   returns, so do not leave this to a destructor or a background task.
    async fn stop(&mut self) {}
}
