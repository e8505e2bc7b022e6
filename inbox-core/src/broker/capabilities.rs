//! The capabilities of a broker, and the limits of the inbox that consumes from it.

use std::num::NonZeroUsize;
use std::time::Duration;

use super::peer::Peer;

/// The properties of a broker that determine how the inbox retries, delays and orders its deliveries.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Capabilities {
    /// The kind of peer that sends the messages. Unless it is a broker, ids are scoped by the name of the source.
    pub peer: Peer,
    /// The maximum delay that the broker can apply to a redelivery.
    ///
    /// The adapter must support every delay from zero to this value, and rounds up if the broker only has fixed
    /// intervals. The inbox does not use this for retries, which wait in memory or in the database.
    pub max_delay: Option<Duration>,
    /// Whether a nack counts toward a limit at which the broker drops or moves the message.
    pub counts_nacks: bool,
    /// How long a delivery can stay unsettled before the broker revokes it. No handler may run longer than this.
    ///
    /// This is `None` if no limit is known, or if the adapter keeps extending it (see [`lease`](Self::lease)).
    pub settle_window: Option<Duration>,
    /// The broker's name for the settle window, for use in error messages, such as RabbitMQ's `consumer_timeout`.
    pub settle_setting: Option<&'static str>,
    /// How long the broker waits for a heartbeat for an unsettled delivery, or `None` if it needs no heartbeats.
    ///
    /// The adapter sends heartbeats automatically until the delivery is settled or the assignment ends. After that, the
    /// broker redelivers unsettled messages once this time has passed.
    pub lease: Option<Duration>,
    /// Whether every delivery reports its [`earlier_deliveries`](crate::adapter::Delivery::earlier_deliveries).
    pub counts_deliveries: bool,
    /// Whether every delivery has a [`broker_id`](crate::Envelope::broker_id()). If not, `build()` rejects
    /// [`Place::BrokerId`](crate::Place::BrokerId).
    pub has_broker_ids: bool,
    /// Whether a message without a type gets one from the source, as from a NATS subject. `build()` then lets the
    /// application ignore unknown types only if it says where the type is.
    pub has_fallback_type: bool,
    /// Whether an ack takes effect only after all earlier deliveries are acked, as in a log with one offset per
    /// partition. When such an assignment ends, the broker redelivers everything from the first unacknowledged message.
    pub acks_in_order: bool,
    /// Whether messages with the same [`Envelope::key`](crate::Envelope::key) must stay in order, as with a partition
    /// key or message group. If so, the key is the ordering key of handlers that have no `order_by`.
    pub orders_by_key: bool,
    /// Whether the unsettled messages of a lost or stopped assignment are redelivered in order, and before any later
    /// message with the same key. This assumes that one process reads the queue or partition.
    ///
    /// If neither this nor [`reorders`](Self::reorders) is set, the order is unknown, and the inbox warns at startup
    /// about handlers that have an ordering key.
    pub redelivers_in_order: bool,
    /// Whether the source is known not to [redeliver in order](Self::redelivers_in_order). `build()` then rejects
    /// handlers that have an ordering key, unless the application says that the source's order does not matter.
    pub reorders: bool,
    /// The settings that would make the broker redeliver in order, as an instruction for that warning or error.
    pub order_remedy: Option<&'static str>,
    /// How long after the first delivery the broker can deliver a message again, even if it was acked.
    ///
    /// This happens when a stream is read again or a topic's offsets are reset. The inbox's retention must be longer
    /// than this window. `None` means that the broker reports no window, and [`Duration::MAX`] that it is unlimited.
    /// If it has one that cannot be read, call [`BrokerInfo::unknown_window()`].
    pub redelivery_window: Option<Duration>,
    /// The broker's name for the redelivery window, for use in error messages, such as JetStream's `max_age`.
    pub redelivery_setting: Option<&'static str>,
    /// The settings that would limit the redelivery window, as an instruction for when no retention can cover it.
    pub redelivery_remedy: Option<&'static str>,
    /// The size of the largest payload that the broker delivers, in bytes, or `None` if it is unknown. A payload that
    /// is too large for the database cannot be parked or dead-lettered.
    pub max_payload: Option<u64>,
    /// Whether copies of one message can have different payloads, for example because they count the retries. This is
    /// the default for `SourceConfig::retries_vary`, for handlers that read the source's own id.
    pub retries_vary: bool,
}

impl Capabilities {
    /// Creates the capabilities of a broker that counts nacks, cannot delay redeliveries and has no known limits.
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
            has_broker_ids: false,
            has_fallback_type: false,
            acks_in_order: false,
            orders_by_key: false,
            redelivers_in_order: false,
            reorders: false,
            order_remedy: None,
            redelivery_window: None,
            redelivery_setting: None,
            redelivery_remedy: None,
            max_payload: None,
            retries_vary: false,
        }
    }

    /// Sets the kind of peer. Defaults to [`Peer::Broker`].
    #[must_use]
    pub const fn peer(mut self, peer: Peer) -> Self {
        self.peer = peer;
        self
    }

    /// Sets the maximum delay of a redelivery. By default, the broker cannot delay redeliveries.
    #[must_use]
    pub const fn max_delay(mut self, delay: Duration) -> Self {
        self.max_delay = Some(delay);
        self
    }

    /// Sets whether a nack counts toward a delivery limit. Defaults to `true`.
    #[must_use]
    pub const fn counts_nacks(mut self, counts: bool) -> Self {
        self.counts_nacks = counts;
        self
    }

    /// Sets how long a delivery can stay unsettled. By default, there is no limit.
    #[must_use]
    pub const fn settle_window(mut self, window: Duration) -> Self {
        self.settle_window = Some(window);
        self
    }

    /// Sets the broker's name for the settle window.
    #[must_use]
    pub const fn settle_setting(mut self, name: &'static str) -> Self {
        self.settle_setting = Some(name);
        self
    }

    /// Sets how long the broker waits for a heartbeat. By default, it needs no heartbeats.
    #[must_use]
    pub const fn lease(mut self, lease: Duration) -> Self {
        self.lease = Some(lease);
        self
    }

    /// Sets whether every delivery reports the number of earlier deliveries. Defaults to `false`.
    #[must_use]
    pub const fn counts_deliveries(mut self, counts: bool) -> Self {
        self.counts_deliveries = counts;
        self
    }

    /// Sets whether every delivery has a broker id. Defaults to `false`.
    #[must_use]
    pub const fn has_broker_ids(mut self, has: bool) -> Self {
        self.has_broker_ids = has;
        self
    }

    /// Sets whether a message without a type gets one from the source. Defaults to `false`.
    #[must_use]
    pub const fn has_fallback_type(mut self, has: bool) -> Self {
        self.has_fallback_type = has;
        self
    }

    /// Sets whether acks take effect only in delivery order. Defaults to `false`.
    #[must_use]
    pub const fn acks_in_order(mut self, in_order: bool) -> Self {
        self.acks_in_order = in_order;
        self
    }

    /// Sets whether messages with the same key must stay in order. Defaults to `false`.
    #[must_use]
    pub const fn orders_by_key(mut self, orders: bool) -> Self {
        self.orders_by_key = orders;
        self
    }

    /// Sets whether unsettled messages are redelivered in order, and before later ones. Defaults to `false`.
    #[must_use]
    pub const fn redelivers_in_order(mut self, in_order: bool) -> Self {
        self.redelivers_in_order = in_order;
        self
    }

    /// Sets whether the source is known not to redeliver in order. Defaults to `false`.
    ///
    /// # Examples
    ///
    /// ```
    /// # let is_fifo = false;
    /// let capabilities = inbox_core::adapter::Capabilities::new().redelivers_in_order(is_fifo).reorders(!is_fifo);
    /// ```
    #[must_use]
    pub const fn reorders(mut self, reorders: bool) -> Self {
        self.reorders = reorders;
        self
    }

    /// Sets the instruction that would make the broker redeliver in order, such as "use a FIFO queue".
    #[must_use]
    pub const fn order_remedy(mut self, remedy: &'static str) -> Self {
        self.order_remedy = Some(remedy);
        self
    }

    /// Sets the instruction that would limit the redelivery window, such as "set `max_age` on the stream".
    #[must_use]
    pub const fn redelivery_remedy(mut self, remedy: &'static str) -> Self {
        self.redelivery_remedy = Some(remedy);
        self
    }

    /// Sets how long after the first delivery a message can be delivered again. By default, there is no window.
    #[must_use]
    pub const fn redelivery_window(mut self, window: Duration) -> Self {
        self.redelivery_window = Some(window);
        self
    }

    /// Sets the name of the broker setting that limits how late a message can be redelivered.
    #[must_use]
    pub const fn redelivery_setting(mut self, name: &'static str) -> Self {
        self.redelivery_setting = Some(name);
        self
    }

    /// Sets the size of the largest payload, in bytes. By default, this is unknown.
    #[must_use]
    pub const fn max_payload(mut self, bytes: u64) -> Self {
        self.max_payload = Some(bytes);
        self
    }

    /// Sets whether copies of one message can have different payloads. Defaults to `false`.
    #[must_use]
    pub const fn retries_vary(mut self, vary: bool) -> Self {
        self.retries_vary = vary;
        self
    }
}

impl Default for Capabilities {
    fn default() -> Self {
        Self::new()
    }
}

/// The limits of an inbox, which [`Source::inspect`](crate::adapter::Source::inspect) compares with the broker's
/// settings.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub struct ConsumerLimits {
    /// The maximum number of unsettled deliveries.
    pub prefetch: NonZeroUsize,
    /// The longest `timeout` of the handlers that listen to the source.
    pub max_timeout: Duration,
    /// The largest `max_attempts` of the handlers that listen to the source. A handler without that option counts as 5.
    pub max_attempts: u32,
    /// The redelivery window that the application has declared for the source, if any.
    ///
    /// If acked messages return only when somebody rewinds or resends them, report no longer a
    /// [window](Capabilities::redelivery_window) than this.
    pub redelivery_window: Option<Duration>,
    /// Whether a handler relies on the order of the source's messages. Defaults to `false`.
    ///
    /// If the broker cannot keep an order between several readers, let only one assignment read at a time.
    pub needs_order: bool,
}

impl ConsumerLimits {
    /// Creates the limits from their values.
    #[must_use]
    pub const fn new(prefetch: NonZeroUsize, max_timeout: Duration, max_attempts: u32) -> Self {
        Self {
            prefetch,
            max_timeout,
            max_attempts,
            redelivery_window: None,
            needs_order: false,
        }
    }
}

/// The result of [`Source::inspect`](crate::adapter::Source::inspect).
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct BrokerInfo {
    /// The broker's capabilities, according to its current settings.
    pub capabilities: Capabilities,
    /// Broker settings that would cause messages to be lost or not consumed.
    ///
    /// Each entry names the setting, its value and the remedy. Do not list problems that follow from the capabilities,
    /// because the inbox checks those itself.
    pub problems: Vec<String>,
    /// Risky settings that may be intentional, and settings that could not be checked. Warnings do not prevent startup.
    /// The inbox logs each one when it first appears.
    pub warnings: Vec<String>,
    /// The reason why the broker's redelivery window could not be read, if any.
    pub unknown_window: Option<String>,
}

impl BrokerInfo {
    /// Creates a result with no problems or warnings.
    #[must_use]
    pub const fn new(capabilities: Capabilities) -> Self {
        Self {
            capabilities,
            problems: Vec::new(),
            warnings: Vec::new(),
            unknown_window: None,
        }
    }

    /// Adds problems.
    #[must_use]
    pub fn problems(mut self, problems: impl IntoIterator<Item = String>) -> Self {
        self.problems.extend(problems);
        self
    }

    /// Adds warnings.
    #[must_use]
    pub fn warnings(mut self, warnings: impl IntoIterator<Item = String>) -> Self {
        self.warnings.extend(warnings);
        self
    }

    /// Adds a warning that `settings` were not checked, for example because a permission is missing.
    ///
    /// # Examples
    ///
    /// ```
    /// # let info = inbox_core::adapter::BrokerInfo::new(inbox_core::adapter::Capabilities::new());
    /// let info = info.not_checked("the eviction policy", "`INFO` is denied");
    /// assert_eq!(info.warnings, ["not checked: the eviction policy, because `INFO` is denied"]);
    /// ```
    #[must_use]
    pub fn not_checked(self, settings: &str, why: &str) -> Self {
        self.warnings([format!("not checked: {settings}, because {why}")])
    }

    /// Reports that the broker's redelivery window could not be read, so the application must declare it.
    ///
    /// # Examples
    ///
    /// ```
    /// # let info = inbox_core::adapter::BrokerInfo::new(inbox_core::adapter::Capabilities::new());
    /// let info = info.unknown_window("`sqs:GetQueueAttributes` is denied");
    /// ```
    #[must_use]
    pub fn unknown_window(mut self, why: impl Into<String>) -> Self {
        self.unknown_window = Some(why.into());
        self
    }
}
