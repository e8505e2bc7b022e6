//! The Redis source: its options, their checks, and opening it.

use std::num::NonZeroUsize;
use std::ops::RangeInclusive;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, SystemTime};

use async_trait::async_trait;
use inbox_core::adapter::{
    Assignment, BrokerInfo, Capabilities, ConsumerLimits, Gap, Log, QueueDepth, Reservation,
    Source, SourceError,
};
use inbox_core::{Envelope, Place};
use redis::aio::MultiplexedConnection;
use redis::{RedisError, RedisResult};

use super::broker::Redis;
use super::group::Group;
use super::server::ServerInfo;
use super::{assignment, cluster, message};
use crate::brokers::common::{IdleConnection, Skipped, sole_reader};
use crate::brokers::queue_name;

const LEASE: Duration = Duration::from_secs(30);
const LEASES: RangeInclusive<Duration> = Duration::from_secs(1)..=Duration::from_secs(60 * 60);

/// Must be well above the time that a read can block.
pub(super) const RESPONSE_TIMEOUT: Duration = Duration::from_secs(15);

/// A source that reads a Redis stream as a member of a consumer group.
///
/// Created by [`Redis::stream`]. The source first reads the entries that are pending under its [consumer
/// name](Self::consumer_name), and then new entries. At least every 5 seconds, it also claims entries whose
/// [lease](Self::lease) has expired. It uses two connections, so that acks do not wait behind a blocking read.
///
/// Redis cannot delay an entry, so retries wait in memory or are [parked](crate::guide::inbox_pattern#glossary).
///
/// # Examples
///
/// ```
/// use inbox_runtime::brokers::redis::Redis;
///
/// # fn example(pool: sqlx::PgPool) {
/// let orders = Redis::new("redis://localhost").stream("orders", "billing");
/// let builder = inbox_runtime::Inbox::builder(pool).source("orders", orders);
/// # }
/// ```
///
/// # Envelope
///
/// The `payload` field is the payload, and all other fields are headers. The fields `message-id`, `type`,
/// `content-type`, `correlation-id` and `key` also set the corresponding properties of the envelope. The entry id
/// provides the time. It is never used as the message id, because a producer that retries `XADD` gets a new entry id.
///
/// A producer therefore sends a message like this:
///
/// ```sh
/// redis-cli XADD orders '*' message-id order-17 type OrderPlaced payload '{"order_id":17}'
/// ```
///
/// If an entry has no [payload field](Self::payload_field), its payload is a JSON object of its fields. Redis values
/// are untyped, so `amount 100` becomes `{"amount":"100"}`. A value that is not UTF-8 becomes an array of bytes.
///
/// # Ordering
///
/// If a handler has `order_by`, one process at a time reads the stream, unless the source is
/// [`unordered`](crate::SourceConfig::unordered). The others are ready. One of them takes over, beginning with all pending
/// entries, as soon as the reader has stopped, or six seconds after it has died (the [lease](Self::lease), if that is
/// shorter). `XINFO CONSUMERS` shows the reader's turn as a consumer named `inbox:reader:..`.
///
/// # Missing stream or group
///
/// The source creates the stream and the group whenever they are missing, at startup or later. A new group starts at
/// the oldest entry, so nothing is skipped. If that entry is older than the inbox's retention, the source
/// [stays closed](crate::guide::sources#where-a-source-starts) until you create the group with `XGROUP CREATE`.
///
/// # Checks
///
/// The inbox rejects Redis versions before 7, and a fixed address of a Redis Cluster. The source does not follow a
/// cluster's redirections, so look up the stream's node in [`Redis::from_provider`]. For failovers, use
/// [`Redis::sentinel`].
///
/// It warns of a missing group if the stream has any entries, of an `allkeys-*` eviction policy, and of
/// `appendonly no`. **With that default, a crash loses the entries since the last snapshot,** and no alert shows that.
/// You can ignore the warning if your provider makes writes durable in another way.
///
/// # Acks
///
/// Workers do not wait for the response to `XACK`, but a shutdown does. Up to `prefetch` acks can be unconfirmed. An
/// ack that fails is logged, and causes a duplicate.
///
/// # Trimming
///
/// Acked entries stay in the stream until you trim it. Trim by age (`XTRIM STREAM MINID TIME`, in
/// milliseconds since 1970), and pass that age to
/// [`SourceConfig::redelivery_window`](crate::SourceConfig::redelivery_window). The inbox raises an alert if unread or
/// pending entries are trimmed. See also [Durability](Redis#durability).
///
/// # Permissions
///
/// The Redis user needs `~STREAM +@stream +eval`. Add `+select` for a database other than 0, and `+info` so that the
/// source can check the server's version, eviction policy and persistence.
#[derive(Debug, Clone)]
pub struct RedisSource {
    pub(super) broker: Redis,
    pub(super) group: Group,
    needs_order: NeedsOrder,
    pub(super) payload_field: String,
    depth_connection: IdleConnection<MultiplexedConnection>,
}

/// What the last [`inspect`](Source::inspect) was told. A clone may go to another inbox, so it has its own value.
#[derive(Debug, Default)]
struct NeedsOrder(AtomicBool);

impl NeedsOrder {
    fn get(&self) -> bool {
        self.0.load(Ordering::Relaxed)
    }
}

impl Clone for NeedsOrder {
    fn clone(&self) -> Self {
        Self(self.get().into())
    }
}

impl Redis {
    /// Creates a source that reads the stream at `key` as a member of the consumer group `group`.
    ///
    /// Instances that use the same group share the stream's entries.
    ///
    /// # Examples
    ///
    /// ```
    /// # use inbox_runtime::brokers::redis::Redis;
    /// let orders = Redis::new("redis://localhost").stream("orders", "billing");
    /// ```
    pub fn stream(&self, key: impl Into<String>, group: impl Into<String>) -> RedisSource {
        RedisSource {
            broker: self.clone(),
            group: Group {
                stream: key.into(),
                name: group.into(),
                consumer: host_name(),
                lease: LEASE,
                skipped: Skipped::default(),
            },
            needs_order: NeedsOrder::default(),
            payload_field: message::PAYLOAD.to_owned(),
            depth_connection: IdleConnection::new(),
        }
    }
}

fn host_name() -> String {
    std::fs::read_to_string("/proc/sys/kernel/hostname")
        .or_else(|_| std::env::var("COMPUTERNAME"))
        .map_or_else(|_| "inbox".to_owned(), |name| name.trim().to_owned())
}

impl RedisSource {
    /// Sets this instance's name in the consumer group.
    ///
    /// Defaults to the host name on Linux and Windows, and to `inbox` elsewhere.
    ///
    /// The name does not affect the [order](Self#ordering). On a stream that needs no order, an instance that restarts
    /// with the same name gets its pending entries immediately, without waiting for their leases to expire. If two
    /// instances share a name, nothing is lost, but the one that connects receives duplicates of the other's in-flight
    /// entries. When a source opens, it deletes the consumers that have no pending entries and have been idle for
    /// longer than the lease.
    ///
    /// # Examples
    ///
    /// ```
    /// # fn example(broker: inbox_runtime::brokers::redis::Redis) {
    /// let orders = broker.stream("orders", "billing").consumer_name("billing-0");
    /// # }
    /// ```
    #[must_use]
    pub fn consumer_name(mut self, name: impl Into<String>) -> Self {
        self.group.consumer = name.into();
        self
    }

    /// Sets how long the entries of a crashed instance wait before another instance claims them.
    ///
    /// Defaults to 30 seconds, and must be between 1 second and 1 hour. The source renews the leases of entries in
    /// flight, so this does not limit how long a handler can run. Use the same value on all instances.
    ///
    /// # Examples
    ///
    /// ```
    /// # fn example(broker: inbox_runtime::brokers::redis::Redis) {
    /// let orders = broker.stream("orders", "billing").lease(std::time::Duration::from_secs(10));
    /// # }
    /// ```
    #[must_use]
    pub const fn lease(mut self, lease: Duration) -> Self {
        self.group.lease = lease;
        self
    }

    /// Sets the name of the field that holds the payload. Defaults to `payload`.
    ///
    /// # Examples
    ///
    /// ```
    /// # fn example(broker: inbox_runtime::brokers::redis::Redis) {
    /// let orders = broker.stream("orders", "billing").payload_field("data");
    /// # }
    /// ```
    ///
    /// # Existing dead letters
    ///
    /// This setting applies when an entry is read from Redis. A dead letter from before keeps its payload, which is an
    /// object of all fields, so its replay fails again. To repair those too, use a transform instead of this setting,
    /// and then replay them. A transform changes the source's [id rules](crate::guide::deploying#consumer-records).
    ///
    /// ```
    /// use inbox_runtime::{HandlerError, SourceConfig};
    ///
    /// # fn example(broker: inbox_runtime::brokers::redis::Redis) {
    /// let orders = SourceConfig::new(broker.stream("orders", "billing")).id("payload:/event_id");
    /// let orders = orders.transform(|envelope| async move {
    ///     let data = envelope.headers.get("data").map(<[u8]>::to_vec);
    ///     let data = data.ok_or_else(|| HandlerError::reject("the entry has no `data` field"))?;
    ///     Ok(envelope.with_body(data))
    /// });
    /// # }
    /// ```
    #[must_use]
    pub fn payload_field(mut self, name: impl Into<String>) -> Self {
        self.payload_field = name.into();
        self
    }

    async fn read_settings(&self, conn: &mut MultiplexedConnection) -> RedisResult<BrokerInfo> {
        if cluster::is_fixed_node(&self.broker.locator, conn).await? {
            let problem = format!("cannot use {}: {}", self.group, cluster::REMEDY);
            return Ok(BrokerInfo::new(self.capabilities()).problems([problem]));
        }
        // `INFO` may be forbidden. If the connection was lost, the next command reports it.
        let info = redis::cmd("INFO").query_async(conn).await;
        let info = ServerInfo(info.unwrap_or_default());
        Ok(info.check(BrokerInfo::new(self.capabilities())))
    }

    pub(super) fn failed(&self, error: &RedisError) -> SourceError {
        let error = cluster::explain(error);
        SourceError::new(format!("cannot use {}: {error}", self.group))
    }
}

#[async_trait]
impl Source for RedisSource {
    fn system(&self) -> &'static str {
        "redis"
    }

    fn capabilities(&self) -> Capabilities {
        Capabilities::new()
            .counts_nacks(false)
            .counts_deliveries(true)
            .has_broker_ids(true)
            .lease(self.group.lease)
            .redelivers_in_order(self.needs_order.get())
    }

    fn id_places(&self) -> Vec<Place> {
        vec![Place::CloudEventId, Place::header(message::MESSAGE_ID)]
    }

    fn queue_name(&self) -> Option<String> {
        let Group { stream, name, .. } = &self.group;
        let queue = format!("the group `{name}` of the Redis stream `{stream}`");
        Some(queue_name::join(&queue, &self.broker.name()))
    }

    fn log(&self) -> Option<&dyn Log> {
        Some(self)
    }

    fn reservations(&self) -> Vec<Reservation> {
        let broker = (&self.broker.locator, &self.broker.service);
        vec![sole_reader(broker, &self.group.to_string())]
    }

    fn read(&self, message: Envelope) -> Envelope {
        message::with_properties(message)
    }

    fn problems(&self) -> Vec<String> {
        let group = &self.group;
        let mut problems = Vec::from_iter(self.broker.problem());
        if group.stream.is_empty() || group.name.is_empty() {
            problems.push(format!(
                "{group} has an empty name; pass a key and a group to `Redis::stream`"
            ));
        }
        if !LEASES.contains(&group.lease) {
            problems.push(format!(
                "the `lease` of {group} is {:?}; use a value from 1 second to 1 hour",
                group.lease
            ));
        }
        problems
    }

    async fn gap(&self) -> Result<Option<Gap>, SourceError> {
        let mut conn = self.broker.connect(RESPONSE_TIMEOUT).await?;
        let gap = self.group.find_gap(&mut conn).await;
        gap.map_err(|error| {
            SourceError::new(format!(
                "cannot check the position of {}: {error}",
                self.group
            ))
        })
    }

    async fn skipped(&self) -> Vec<Gap> {
        self.group.skipped.take().await
    }

    async fn old_history(&self, cutoff: SystemTime) -> Result<Option<String>, SourceError> {
        let mut conn = self.broker.connect(RESPONSE_TIMEOUT).await?;
        let history = self.group.old_history(&mut conn, cutoff).await;
        history.map_err(|error| self.failed(&error))
    }

    async fn inspect(&self, limits: &ConsumerLimits) -> Result<BrokerInfo, SourceError> {
        self.needs_order
            .0
            .store(limits.needs_order, Ordering::Relaxed);
        let mut conn = self.broker.connect(RESPONSE_TIMEOUT).await?;
        let broker_info = self.read_settings(&mut conn).await;
        broker_info.map_err(|error| self.failed(&error))
    }

    async fn queue_depth(&self) -> Result<QueueDepth, SourceError> {
        let connecting = self.broker.connect(RESPONSE_TIMEOUT);
        let mut conn = self.depth_connection.take_or(connecting).await?;
        let count = self.group.unacknowledged(&mut conn).await;
        let count = count.map_err(|error| self.failed(&error))?;
        self.depth_connection.put(conn);
        Ok(count.map_or(QueueDepth::Unknown, QueueDepth::Unacknowledged))
    }

    async fn open(&self, prefetch: NonZeroUsize) -> Result<Assignment, SourceError> {
        let mut ack_conn = self.broker.connect(RESPONSE_TIMEOUT).await?;
        let joined = self.group.join(&mut ack_conn).await;
        joined.map_err(|error| self.failed(&error))?;
        let read_conn = self.broker.connect(RESPONSE_TIMEOUT).await?;
        let (group, field) = (self.group.clone(), self.payload_field.clone());
        Ok(assignment::open(
            group,
            ack_conn,
            read_conn,
            prefetch,
            field,
            self.needs_order.get(),
        ))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn wrong_settings_are_named_and_passwords_are_not() {
        let broker = Redis::new("redis://:hunter2@host");
        for (source, says) in [
            (broker.stream("", "billing"), "has an empty name"),
            (broker.stream("orders", ""), "has an empty name"),
            (broker.stream("a", "b").lease(Duration::ZERO), "is 0ns"),
            (broker.stream("a", "b").lease(Duration::MAX), "to 1 hour"),
            (
                Redis::new("redis://:hunter2@a,redis://:hunter2@b").stream("a", "b"),
                "`Redis::sentinel`",
            ),
            (
                Redis::new("amqp://u:hunter2@h").stream("a", "b"),
                "`amqp://u:***@h`",
            ),
        ] {
            let problems = source.problems();
            assert!(
                matches!(&problems[..], [one] if one.contains(says)),
                "{problems:?}"
            );
            let shown = format!("{problems:?} {source:?} {:?}", broker.publisher());
            assert!(!shown.contains("hunter"), "{shown}");
        }
    }
}
