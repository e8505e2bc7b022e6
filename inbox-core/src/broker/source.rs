//! Receiving messages from a broker: the contract of an adapter.

use std::fmt;
use std::num::NonZeroUsize;
use std::sync::Arc;

use async_trait::async_trait;

use super::capabilities::{BrokerInfo, Capabilities, ConsumerLimits};
use super::delivery::Delivery;
use super::reservation::Reservation;
use super::settle::Settle;
use crate::error::BoxError;
use crate::message::IdSource;

/// A place that messages come from: a queue, a topic, a stream.
///
/// A source is a description; [`Source::open`] connects. The runtime opens it again, with back-off, whenever
/// an [`Assignment`] ended, so an adapter neither reconnects by itself nor hides that a connection was lost.
///
/// # The contract of an adapter
///
/// An adapter is this trait, [`Deliveries`] and [`Settle`]. It keeps no message and decides nothing about one; it says
/// what the broker does. The `inbox-conformance` crate tests it against a real broker.
///
/// **Nothing is lost, nothing is settled early.** Only [`Disposition::Ack`](crate::Disposition::Ack) takes a message from the broker. The adapter
/// consumes without any automatic ack, position or commit. What an assignment leaves behind, whether it was dropped,
/// stopped or lost, comes again: to the next assignment, at the latest when the [lease](Capabilities::lease) of a dead one
/// is over. A delivery that the client library has buffered and nobody took is left behind like any other.
///
/// **"Not acked" is not "redelivered".** Many brokers deliver nothing again while a connection lives. So the runtime ends
/// every delivery in an ack, in a nack, or keeps it and tries it again from memory. It nacks only
/// where the broker can delay ([`max_delay`](Capabilities::max_delay)), when a
/// [`settle_window`](Capabilities::settle_window) is half over, and at a shutdown. Where nacks are counted against a
/// message ([`counts_nacks`](Capabilities::counts_nacks)), none is made for an outage or for a copy in flight
/// elsewhere. A nack is never a rejection: the inbox keeps the dead letters, so the adapter never tells the broker to
/// drop or to move a message.
///
/// **A broker's counter proves nothing about the handler.** It also grows when a connection drops. It and the flag
/// [`redelivered`](Delivery::redelivered) only let the runtime count, before the handler starts, what may have ended a
/// process; they are never compared with `max_attempts`. A limit of the broker that such redeliveries can reach is among
/// the problems of [`inspect`](Self::inspect).
///
/// **Tokens belong to their assignment.** A token that is revoked, unknown or used settles nothing, neither here nor on the
/// next assignment: a delivery tag, which starts again with each channel, cannot serve as a token. The numbers of an adapter are its
/// own, for example from a counter of the process; a position in a log, which always means the same record, will do.
///
/// **The runtime owns reconnection.** [`Deliveries::next`] answers an error when the assignment is lost, also while the
/// prefetch is used up, and nothing afterwards; the client library's own recovery is switched off, or the end of its session
/// is reported. From then on [`Settle::settle`] answers [`SettleError::Gone`](crate::SettleError::Gone), and [`Settle::is_gone`] is `true`, so that what
/// waits is not started any more.
///
/// **Back-pressure is the prefetch.** An assignment never has more than `prefetch` deliveries unsettled, over all
/// partitions. A client library that fetches more keeps it to itself. A broker that expects polling is polled by the adapter
/// while nothing is taken.
///
/// **The adapter keeps what is in flight.** Where the broker wants heartbeats ([`lease`](Capabilities::lease)) a task of
/// the adapter gives them, at a third of the lease or more often, while the token is unsettled and the assignment lives. They
/// end with the assignment, so that the messages of a process that died come again.
///
/// **Several consumers are one delivery.** The runtime runs them all and settles once when the last one is done. When one of
/// them has parked or dead-lettered the message, the delivery is acked in the end and never nacked.
///
/// **Order** is that of [`Envelope::key`](crate::Envelope::key), for a source that [says so](Capabilities::orders_by_key): messages with one key
/// run one after another within the process. It ends with a failure: a message that waits for its next attempt lets
/// the next one of its key pass, and a nack changes the order at most brokers. The adapter orders nothing by itself.
///
/// **What a server writes itself is no message.** The adapter settles markers of deletions and transactions, and delivers
/// none of them.
///
/// **Bytes stay bytes.** The payload is what the producer sent, an empty one included. An id that is missing stays missing:
/// no delivery tag, position or broker-made id takes its place unless the user asked for it. What the client library cannot
/// carry becomes an id that is refused, never another one.
#[diagnostic::on_unimplemented(
    message = "`{Self}` is not a source of messages",
    label = "not a source",
    note = "a source is made by one of `inbox_runtime::brokers`, for example `RabbitMq::new(\"amqp://localhost\").queue(\"orders\")`"
)]
#[async_trait]
pub trait Source: Send + Sync + 'static {
    /// The messaging system, in OpenTelemetry's words (`rabbitmq`, `kafka`, ...).
    fn system(&self) -> &'static str;

    /// What the broker behind it can do, as far as that is known without asking it.
    fn capabilities(&self) -> Capabilities;

    /// Where this source looks for a message's id, in order.
    fn id_sources(&self) -> Vec<IdSource>;

    /// What is wrong with the configuration, each finding naming the value and the remedy. Connects nowhere.
    fn problems(&self) -> Vec<String> {
        Vec::new()
    }

    /// What no other source of the inbox may use; nothing by default. Connects nowhere.
    fn reservations(&self) -> Vec<Reservation> {
        Vec::new()
    }

    /// Asks the broker what it alone knows, such as how long it keeps its messages, and changes nothing there.
    ///
    /// Asked when the inbox is built, and before each [`open`](Self::open): what is wrong by then refuses the start, or
    /// keeps the source closed until it is fixed. The default does not contact the broker. An adapter that learns nothing beyond its
    /// [`capabilities`](Self::capabilities) leaves it as it is.
    ///
    /// # Errors
    ///
    /// [`SourceError`] when the broker cannot be asked: the start goes on with [`capabilities`](Self::capabilities), since
    /// the broker may come later than its consumers do.
    async fn inspect(&self, _limits: &ConsumerLimits) -> Result<BrokerInfo, SourceError> {
        Ok(BrokerInfo::new(self.capabilities()))
    }

    /// Connects and starts consuming, with at most `prefetch` unsettled deliveries.
    ///
    /// May be dropped at every await point, and is called any number of times, also for several assignments that live at
    /// the same time. Dropping both halves of an assignment ends it, without an await.
    ///
    /// # Errors
    ///
    /// [`SourceError`]; the runtime logs it and tries again.
    async fn open(&self, prefetch: NonZeroUsize) -> Result<Assignment, SourceError>;
}

/// An open stream of deliveries together with the one way to settle them: a channel, a set of partitions.
///
/// When it is gone, its tokens are revoked: they settle nothing anywhere else.
pub struct Assignment {
    /// Yields the deliveries.
    pub deliveries: Box<dyn Deliveries>,
    /// Settles them.
    pub settle: Arc<dyn Settle>,
}

impl fmt::Debug for Assignment {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Assignment")
    }
}

/// The deliveries of one assignment.
#[async_trait]
pub trait Deliveries: Send {
    /// The next delivery; `None` when the assignment ended in an orderly way. Waits while `prefetch` deliveries are
    /// unsettled, and is asked all the same, so that a loss is noticed.
    ///
    /// Must be safe to drop at every await point: a delivery taken from the broker must not be lost with the
    /// future.
    ///
    /// # Errors
    ///
    /// [`SourceError`] when the assignment is lost; nothing more comes from it.
    async fn next(&mut self) -> Result<Option<Delivery>, SourceError>;

    /// Stops taking new deliveries, while the ones taken can still be settled. What nobody took goes back to the broker,
    /// for others to have it at once. Further calls do nothing.
    async fn stop(&mut self) {}
}

/// Why a source cannot be opened, or an assignment was lost.
#[derive(thiserror::Error)]
#[error("{what}")]
pub struct SourceError {
    what: String,
    #[source]
    source: Option<BoxError>,
}

crate::debug_in_words!(SourceError);

impl SourceError {
    /// An error that says what was tried.
    pub fn new(what: impl Into<String>) -> Self {
        Self {
            what: what.into(),
            source: None,
        }
    }

    /// An error with its cause.
    pub fn with_source(what: impl Into<String>, source: impl Into<BoxError>) -> Self {
        Self {
            what: what.into(),
            source: Some(source.into()),
        }
    }
}
