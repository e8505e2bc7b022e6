//! What a broker can do, and what an inbox needs from it.

use std::num::NonZeroUsize;
use std::time::Duration;

use super::reply::Peer;

/// What the runtime must know of a broker to decide about a delivery that is not acked.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Capabilities {
    /// Who is at the other end. Unless that is a broker, ids are scoped by the name of the source.
    pub peer: Peer,
    /// The longest delay that the broker itself can put before a redelivery; `None`: it has no delays, and
    /// the runtime delays or parks the message instead. Every delay from zero to this one is kept: one that the broker can only
    /// grant in steps is rounded up by the adapter.
    pub max_delay: Option<Duration>,
    /// Whether nacking a delivery uses up a counter that makes the broker drop or move the message.
    pub counts_nacks: bool,
    /// How long the broker waits for a settle before it takes the delivery away, whatever the adapter does; `None`: no
    /// limit is known, or the adapter extends it for as long as the delivery is unsettled (see [`lease`](Self::lease)). No
    /// handler may run for longer.
    pub settle_window: Option<Duration>,
    /// What the broker calls its settle window, for people (RabbitMQ: `consumer_timeout`).
    pub settle_setting: Option<&'static str>,
    /// How long the broker waits for a sign that a delivery is still in flight; `None`: it wants none. The adapter gives these
    /// signs by itself while the token is unsettled and the assignment lives, so what is in flight is never taken away for it.
    /// What was left behind comes again only after this time.
    pub lease: Option<Duration>,
    /// Whether every delivery says how often the broker delivered the message before
    /// ([`Delivery::earlier_deliveries`](crate::Delivery::earlier_deliveries)).
    pub counts_deliveries: bool,
    /// Whether an ack takes effect only when everything before it is acked too (a log with one position for each
    /// partition). After the end of an assignment, what is behind the first delivery that was not acked comes again.
    pub acks_in_order: bool,
    /// Whether [`Envelope::key`](crate::Envelope::key) says which messages have to stay in order (a partition key, a
    /// message group), so that it orders them for handlers without an `order_by` of their own.
    pub orders_by_key: bool,
    /// How long after its first delivery the broker can deliver a message once more, also after an ack (a stream that is
    /// read again, a topic whose offsets are set back); `None`: the adapter knows no such time, [`Duration::MAX`]: for
    /// ever. The inbox has to remember its messages for longer.
    pub redelivery_window: Option<Duration>,
    /// What the broker calls its redelivery window, for people (JetStream: `max_age`).
    pub redelivery_setting: Option<&'static str>,
    /// The largest payload that the broker delivers, in bytes; `None`: it is not known. What the database cannot store
    /// can be neither parked nor kept as a dead letter.
    pub max_payload: Option<u64>,
}

impl Capabilities {
    /// A broker without delays, that counts what is nacked, and without a known time limit.
    #[must_use]
    pub const fn new() -> Self {
        Self {
            peer: Peer::Broker,
            max_delay: None,
            counts_nacks: true,
            settle_window: None,
            settle_setting: None,
            lease: None,
            counts_deliveries: false,
            acks_in_order: false,
            orders_by_key: false,
            redelivery_window: None,
            redelivery_setting: None,
            max_payload: None,
        }
    }

    /// Sets who is at the other end.
    #[must_use]
    pub const fn peer(mut self, peer: Peer) -> Self {
        self.peer = peer;
        self
    }

    /// Sets the longest delay.
    #[must_use]
    pub const fn max_delay(mut self, delay: Duration) -> Self {
        self.max_delay = Some(delay);
        self
    }

    /// Sets whether a nack is counted.
    #[must_use]
    pub const fn counts_nacks(mut self, counts: bool) -> Self {
        self.counts_nacks = counts;
        self
    }

    /// Sets the time limit of a delivery.
    #[must_use]
    pub const fn settle_window(mut self, window: Duration) -> Self {
        self.settle_window = Some(window);
        self
    }

    /// Sets what the broker calls the time limit of a delivery.
    #[must_use]
    pub const fn settle_setting(mut self, name: &'static str) -> Self {
        self.settle_setting = Some(name);
        self
    }

    /// Sets how long the broker waits for a heartbeat.
    #[must_use]
    pub const fn lease(mut self, lease: Duration) -> Self {
        self.lease = Some(lease);
        self
    }

    /// Sets whether every delivery is counted.
    #[must_use]
    pub const fn counts_deliveries(mut self, counts: bool) -> Self {
        self.counts_deliveries = counts;
        self
    }

    /// Sets whether acks take effect in the order of the deliveries alone.
    #[must_use]
    pub const fn acks_in_order(mut self, in_order: bool) -> Self {
        self.acks_in_order = in_order;
        self
    }

    /// Sets whether the key of a message orders it among others.
    #[must_use]
    pub const fn orders_by_key(mut self, orders: bool) -> Self {
        self.orders_by_key = orders;
        self
    }

    /// Sets how long a message can be delivered once more.
    #[must_use]
    pub const fn redelivery_window(mut self, window: Duration) -> Self {
        self.redelivery_window = Some(window);
        self
    }

    /// Sets what the broker calls the time for which a message can be delivered once more.
    #[must_use]
    pub const fn redelivery_setting(mut self, name: &'static str) -> Self {
        self.redelivery_setting = Some(name);
        self
    }

    /// Sets the largest payload, in bytes.
    #[must_use]
    pub const fn max_payload(mut self, bytes: u64) -> Self {
        self.max_payload = Some(bytes);
        self
    }
}

impl Default for Capabilities {
    fn default() -> Self {
        Self::new()
    }
}

/// What an inbox asks of a source, for settings that have to go with it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub struct ConsumerLimits {
    /// The most deliveries that it has unsettled at a time.
    pub prefetch: NonZeroUsize,
    /// The longest `timeout` of the handlers that listen to the source.
    pub max_timeout: Duration,
    /// The largest `max_attempts` of the handlers that listen to the source. The default counts as 5: after so many
    /// deliveries a message waits in the database.
    pub max_attempts: u32,
}

impl ConsumerLimits {
    /// The needs of handlers that run for up to `max_timeout`, up to `max_attempts` times.
    #[must_use]
    pub const fn new(prefetch: NonZeroUsize, max_timeout: Duration, max_attempts: u32) -> Self {
        Self {
            prefetch,
            max_timeout,
            max_attempts,
        }
    }
}

/// What a broker answered to [`Source::inspect`](crate::Source::inspect).
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct BrokerInfo {
    /// What it can do, by its own settings.
    pub capabilities: Capabilities,
    /// Settings of the broker under which messages would be lost, or not be consumed; each finding names the setting, its
    /// value and the remedy. What follows from the capabilities is found by the runtime and is not among these.
    pub problems: Vec<String>,
    /// Risks that the broker's owner may have chosen, and what could not be checked. They refuse nothing; the runtime
    /// logs each when it is new.
    pub warnings: Vec<String>,
}

impl BrokerInfo {
    /// Nothing wrong.
    #[must_use]
    pub const fn new(capabilities: Capabilities) -> Self {
        Self {
            capabilities,
            problems: Vec::new(),
            warnings: Vec::new(),
        }
    }

    /// Adds what is wrong.
    #[must_use]
    pub fn problems(mut self, problems: impl IntoIterator<Item = String>) -> Self {
        self.problems.extend(problems);
        self
    }

    /// Adds what is risky.
    #[must_use]
    pub fn warnings(mut self, warnings: impl IntoIterator<Item = String>) -> Self {
        self.warnings.extend(warnings);
        self
    }
}
