//! Kafka topics as a source: the options, their checks, and joining the group.

use std::collections::BTreeSet;
use std::num::NonZeroUsize;
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};

use async_trait::async_trait;
use inbox_core::adapter::{
    Assignment, BrokerInfo, Capabilities, ConsumerLimits, Gap, Log, Purpose, QueueDepth,
    Reservation, Source, SourceError,
};
use inbox_core::{BoxError, Envelope, Place};
use parking_lot::Mutex;
use rdkafka::config::ClientConfig;

use super::broker::{Kafka, config_error, is_on};
use super::member::{CheckedStart, Fencing, Options};
use super::message::{ID, OrderedBy, PROPERTIES};
use super::observer::{Group, Observer};
use super::settings::Settings;
use super::topic::Topics;
use super::{assignment, topic};
use crate::brokers::common::{
    IdleConnection, Skipped, identifies_by_key, read_properties, sole_reader,
};
use crate::brokers::queue_name;
use crate::one_or_many::OneOrMany;

const MAX_TOPIC_BYTES: usize = 249;

const REVOKE_TIMEOUT: Duration = Duration::from_secs(10);

const REDELIVERY_REMEDY: &str = "call `SourceConfig::redelivery_window` with the age of the oldest record that you \
    would ever replay, or limit the topic's retention, which deletes older records even if they are unprocessed";

/// The smallest `max.poll.interval.ms`. The client is polled at least four times a second, and a revoked partition gets
/// half of the interval to finish its records in flight.
const MIN_POLL_INTERVAL: u64 = 5_000;

const DEFAULTS: [(&str, &str); 8] = [
    ("enable.auto.commit", "false"),
    ("enable.auto.offset.store", "false"),
    ("auto.offset.reset", "earliest"),
    ("partition.assignment.strategy", "cooperative-sticky"),
    // Records only pass through librdkafka's queue. This also limits the size of a broker's response.
    ("queued.max.messages.kbytes", "4096"),
    // Pausing a partition discards what was just fetched for it. A larger record still arrives.
    ("max.partition.fetch.bytes", "262144"),
    // The default of one second after a full buffer would starve a busy partition.
    ("fetch.queue.backoff.ms", "10"),
    ("max.poll.interval.ms", "300000"),
];

/// A source that consumes Kafka topics as a member of a consumer group, created by [`Kafka::topic`].
///
/// Records can finish out of order, so the source commits a partition's offset only up to the first unfinished record.
/// It reads at most 10,000 records ahead of that one (or the prefetch, if that is larger), and then the partition
/// waits. Each time the source is opened, it joins the group as a new member.
///
/// A partition without an offset is read from its start. If its first record is older than the inbox's retention, the
/// source [stays closed](crate::guide::sources#where-a-source-starts) until somebody sets the offset. An empty
/// partition gets its offset at once, so a later backfill arrives whatever its timestamps.
///
/// # Messages
///
/// The [`Envelope`] contains the record's headers, key, timestamp and unmodified value. The
/// headers `message-id`, `message-type`, `content-type` and `correlation-id` also fill the corresponding fields.
/// A binary key becomes U+FFFD and its hexadecimal digits, which the publisher turns back into the same bytes.
///
/// The message id is a CloudEvent's `source` and `id`, or else the header `message-id` or `id`. The topic, partition
/// and offset are used only if you choose [`Place::BrokerId`], because a producer that retries writes a second record
/// at a different offset.
///
/// A record with a null value (a tombstone) has an empty payload and the header `kafka-tombstone`. A handler that takes
/// an `Option` receives `None`; for other handlers, decoding fails. Use [`skip_null_bodies`](Self::skip_null_bodies) to
/// skip tombstones.
///
/// The client cannot read a header whose name is not UTF-8. Such a header arrives with the name U+FFFD and no value.
///
/// # Ordering
///
/// Records with the same key [run in order](crate::guide::ordering#ordering-keys), also through retries and rebalances.
/// Records with different keys, or without a key, can run concurrently. Use
/// [`ordered_by_partition`](Self::ordered_by_partition) to preserve the order of a whole partition. A handler's
/// `order_by` option overrides both.
///
/// # Retries and redelivery
///
/// Kafka cannot delay or redeliver a single record. The inbox waits out short retry delays in memory and parks the
/// message in the database for longer ones, so the partition does not stall. When a partition moves, its new owner
/// receives the uncommitted records again and skips those that were already processed.
///
/// To detect a message that crashes the process, the inbox counts the starts of records that were in flight during a
/// crash. The source identifies those records by storing an upper bound in the metadata of each committed offset, and
/// never delivering a record beyond it. If the metadata is missing, for example after a manual offset reset, the first
/// `prefetch` records count as already started.
///
/// If a partition's log shrinks below the current position, because the topic was recreated or a broker lost data, the
/// source rewinds and reads it again. Even so, delete a topic only while it has no consumers. If the new topic grows
/// past the old offset before the next fetch, the client continues from that offset and silently skips the earlier
/// records.
///
/// # Checks
///
/// The inbox rejects automatic commits, `auto.offset.reset=latest`, `read_uncommitted`, and a `group.instance.id` that
/// is used twice. It warns of unclean leader election.
///
/// `latest` would skip records whenever the group's offsets expire. To start a new group at the end of a topic, run
/// this before its first start. Without `--execute`, the tool only prints the offsets, and still exits with 0.
///
/// ```sh
/// kafka-consumer-groups --bootstrap-server HOST:PORT --group GROUP --topic TOPIC --reset-offsets --to-latest --execute
/// ```
///
/// In Apache Kafka's own distribution, the tool's name ends in `.sh`. If the brokers need TLS or a login, add
/// `--command-config` with a file of those settings.
///
/// # Compression
///
/// The source reads all four of Kafka's codecs: gzip, Snappy, LZ4 and Zstandard.
///
/// # Rebalances
///
/// When a partition is revoked, no more of its records start. Running handlers get
/// [`revoke_timeout`](Self::revoke_timeout) to finish, and then the offset is committed. If the group has already
/// evicted this member, the offset is not committed, and the source reconnects.
///
/// At a shutdown or a pause, the source commits its offsets and leaves the group, so the other members take over at
/// their next heartbeat. A member with a `group.instance.id` stays in the group instead, and its partitions wait until
/// it returns or its `session.timeout.ms` has passed.
///
/// The default `partition.assignment.strategy` is `cooperative-sticky`. All members of a group must use the same
/// strategy.
///
/// With a `group.instance.id`, the default is librdkafka's `range,roundrobin`, so stop the group before you add or
/// remove that setting. Avoid `cooperative-sticky` for such members: if one restarts during a rebalance, the partitions
/// that it was giving up can stay unassigned until the next rebalance.
///
/// A `group.instance.id` must be unique within its group. If another process takes it, the source reports the conflict,
/// stays down for `session.timeout.ms`, and then rejoins.
///
/// # Outages
///
/// librdkafka reconnects automatically, and unacknowledged deliveries stay valid as long as the member remains in the
/// group. If no broker responds for `session.timeout.ms`, the inbox closes the source and opens it again.
///
/// While a partition has no leader, the source reads the others, also after a restart. Its backlog is then unknown.
///
/// If a cluster's only broker was down for longer than `session.timeout.ms` (45 seconds by default), the group needs
/// about that long again after the broker is back, before it receives records. A `group.instance.id` or
/// `group.protocol=consumer` avoids that wait.
///
/// The source recovers when its cluster is replaced with an empty one. If you recreate only a topic, stop its consumers
/// first, because librdkafka can keep its old position and skip the new records.
///
/// # Examples
///
/// ```
/// # use inbox_runtime::brokers::kafka::Kafka;
/// # use inbox_runtime::Inbox;
/// # fn example(pool: sqlx::PgPool) {
/// let orders = Kafka::new("localhost:9092").topic("orders").group("billing");
/// let builder = Inbox::builder(pool).source("orders", orders);
/// # }
/// ```
#[derive(Debug, Clone)]
pub struct KafkaSource {
    cluster: Kafka,
    topics: BTreeSet<String>,
    settings: Settings,
    pub(super) ordered_by: OrderedBy,
    pub(super) skips_null_bodies: bool,
    revoke_timeout: Duration,
    max_payload: Option<u64>,
    fencing: Fencing,
    skipped: Skipped,
    /// Set if the last check found no old history. A topic can be replaced later, so the assignment keeps checking.
    checked_start: Arc<Mutex<Option<CheckedStart>>>,
    observer: IdleConnection<Observer>,
}

impl Kafka {
    /// Creates a source that consumes the topic `name`. You must also set its [`group`](KafkaSource::group).
    ///
    /// # Examples
    ///
    /// ```
    /// # let cluster = inbox_runtime::brokers::kafka::Kafka::new("localhost:9092");
    /// let source = cluster.topic("orders").group("billing");
    /// ```
    pub fn topic(&self, name: impl Into<String>) -> KafkaSource {
        self.topics([name])
    }

    /// Creates one source that consumes several topics. You must also set its [`group`](KafkaSource::group).
    ///
    /// # Examples
    ///
    /// ```
    /// # let cluster = inbox_runtime::brokers::kafka::Kafka::new("localhost:9092");
    /// let source = cluster.topics(["orders", "refunds"]).group("billing");
    /// ```
    pub fn topics<Form>(&self, names: impl OneOrMany<String, Form>) -> KafkaSource {
        KafkaSource {
            cluster: self.clone(),
            topics: names.into_vec().into_iter().collect(),
            settings: Settings::default(),
            ordered_by: OrderedBy::Key,
            skips_null_bodies: false,
            revoke_timeout: REVOKE_TIMEOUT,
            max_payload: None,
            fencing: Fencing::default(),
            skipped: Skipped::default(),
            checked_start: Arc::default(),
            observer: IdleConnection::new(),
        }
    }
}

impl KafkaSource {
    /// Sets the consumer group (`group.id`). This setting is required.
    ///
    /// The members of a group share the partitions and their committed offsets.
    ///
    /// # Examples
    ///
    /// ```
    /// # let cluster = inbox_runtime::brokers::kafka::Kafka::new("localhost:9092");
    /// let source = cluster.topic("orders").group("billing");
    /// ```
    #[must_use]
    pub fn group(self, name: impl Into<String>) -> Self {
        self.set("group.id", name)
    }

    /// Sets a librdkafka property for this source, overriding [`Kafka::set`].
    ///
    /// [`InboxBuilder::build`](crate::InboxBuilder::build) rejects invalid properties, and those that would lose
    /// records, such as `enable.auto.commit=true` or `auto.offset.reset=latest`.
    ///
    /// # Examples
    ///
    /// ```
    /// # let cluster = inbox_runtime::brokers::kafka::Kafka::new("localhost:9092");
    /// let source = cluster.topic("orders").group("billing").set("session.timeout.ms", "10000");
    /// ```
    #[must_use]
    pub fn set(mut self, name: impl Into<String>, value: impl Into<String>) -> Self {
        self.settings.set(name, value);
        // This is now a different member than the source it was cloned from.
        self.fencing = Fencing::default();
        self.skipped = Skipped::default();
        self.checked_start = Arc::default();
        self
    }

    /// Handles all records of a partition in order, regardless of their keys.
    ///
    /// Each record starts after the previous one was processed or dead-lettered, so a retry delays its whole partition.
    /// By default, only records with the same key are ordered.
    ///
    /// [`Envelope::key`] becomes `topic/partition`, and the record's own key moves to the
    /// header `kafka-key`.
    ///
    /// # Examples
    ///
    /// ```
    /// # let cluster = inbox_runtime::brokers::kafka::Kafka::new("localhost:9092");
    /// let source = cluster.topic("orders").group("billing").ordered_by_partition();
    /// ```
    #[must_use]
    pub const fn ordered_by_partition(mut self) -> Self {
        self.ordered_by = OrderedBy::Partition;
        self
    }

    /// Skips records with a null value, such as the tombstones of a compacted topic.
    ///
    /// Their offsets are committed without calling a handler. By default, they are delivered with an empty payload.
    ///
    /// # Examples
    ///
    /// ```
    /// # let cluster = inbox_runtime::brokers::kafka::Kafka::new("localhost:9092");
    /// let source = cluster.topic("customers").group("billing").skip_null_bodies();
    /// ```
    #[must_use]
    pub const fn skip_null_bodies(mut self) -> Self {
        self.skips_null_bodies = true;
        self
    }

    /// Sets how long a rebalance waits for the running handlers of a revoked partition.
    ///
    /// Defaults to 10 seconds, and is capped at half of `max.poll.interval.ms`. A handler that takes longer can still
    /// commit its transaction. The partition's new owner then skips the message as a duplicate.
    ///
    /// # Examples
    ///
    /// ```
    /// # use std::time::Duration;
    /// # let cluster = inbox_runtime::brokers::kafka::Kafka::new("localhost:9092");
    /// let source = cluster.topic("orders").group("billing").revoke_timeout(Duration::from_secs(30));
    /// ```
    #[must_use]
    pub const fn revoke_timeout(mut self, wait: Duration) -> Self {
        self.revoke_timeout = wait;
        self
    }

    /// Declares the size of the largest payload, in bytes. Defaults to the topic's `max.message.bytes`.
    ///
    /// The inbox fails to start if the database could not store a message of this size.
    ///
    /// # Examples
    ///
    /// ```
    /// # let cluster = inbox_runtime::brokers::kafka::Kafka::new("localhost:9092");
    /// let source = cluster.topic("orders").group("billing").max_payload(256 * 1024);
    /// ```
    #[must_use]
    pub const fn max_payload(mut self, bytes: u64) -> Self {
        self.max_payload = Some(bytes);
        self
    }

    pub(super) fn setting(&self, name: &str) -> Option<(&str, &str)> {
        self.cluster.setting(&self.settings, name)
    }

    fn config(&self) -> ClientConfig {
        let mut defaults = DEFAULTS.to_vec();
        // A static member that restarts between the two rounds of a cooperative rebalance never starts the second.
        let is_static = self.setting("group.instance.id").is_some();
        if self.brokers_assign() || is_static {
            defaults.retain(|(name, _)| *name != "partition.assignment.strategy");
        }
        self.cluster.config(&defaults, &self.settings)
    }

    fn brokers_assign(&self) -> bool {
        let protocol = self.setting("group.protocol");
        protocol.is_some_and(|(_, value)| value.eq_ignore_ascii_case("consumer"))
    }

    fn milliseconds(&self, name: &str, default: u64) -> Duration {
        let set = self.setting(name).and_then(|(_, value)| value.parse().ok());
        Duration::from_millis(set.unwrap_or(default))
    }

    fn poll_interval(&self) -> Duration {
        self.milliseconds("max.poll.interval.ms", 300_000)
    }

    pub(super) async fn observe<T: Send + 'static>(
        &self,
        reading: impl FnOnce(&Group) -> Result<T, BoxError> + Send + 'static,
    ) -> Result<T, SourceError> {
        let starting = async {
            let (config, token) = self.cluster.locate(self.config()).await?;
            Observer::start(config, token, self.topics.iter().cloned().collect())
        };
        let observer = self.observer.take_or(starting).await?;
        let result = observer.read(reading).await?;
        self.observer.put(observer);
        Ok(result)
    }

    /// Settings that would lose or needlessly repeat records.
    fn setting_problems(&self) -> Vec<String> {
        let mut problems = Vec::new();
        for name in [
            "enable.auto.commit",
            "auto.commit.enable",
            "enable.auto.offset.store",
        ] {
            if let Some((name, value)) = self.setting(name)
                && is_on(value)
            {
                problems.push(format!(
                    "the Kafka setting `{name}` is `{value}`, which commits records before they are processed, so a \
                     crash would lose them: remove it, because the source commits offsets itself"
                ));
            }
        }
        // An empty value selects librdkafka's default, which is the end.
        if let Some((name, value)) = self.setting("auto.offset.reset")
            && ["latest", "largest", "end", ""].contains(&&*value.to_ascii_lowercase())
        {
            problems.push(format!(
                "the Kafka setting `{name}` is `{value}`, which skips records whenever the group's offset is missing \
                 or has expired: remove it. To start a new group at the end of the topic, first run \
                 `kafka-consumer-groups --bootstrap-server HOST:PORT --group GROUP --topic TOPIC --reset-offsets \
                 --to-latest --execute`"
            ));
        }
        if let Some((name, value)) = self.setting("isolation.level")
            && value.eq_ignore_ascii_case("read_uncommitted")
        {
            problems.push(format!(
                "the Kafka setting `{name}` is `{value}`, which delivers the records of aborted transactions: remove \
                 it"
            ));
        }
        if let Some((name, value)) = self.setting("max.poll.interval.ms")
            && value
                .parse::<u64>()
                .is_ok_and(|interval| interval < MIN_POLL_INTERVAL)
        {
            problems.push(format!(
                "the Kafka setting `{name}` is {value}, which leaves handlers too little time to finish during a \
                 rebalance: set it to at least {MIN_POLL_INTERVAL}"
            ));
        } else if let session = self.milliseconds("session.timeout.ms", 45_000)
            && session > self.poll_interval()
            && !self.brokers_assign()
        {
            // librdkafka compares these only when it creates the consumer.
            problems.push(format!(
                "the Kafka setting `max.poll.interval.ms` is {}, which is less than `session.timeout.ms`: set it to at \
                 least {}",
                self.poll_interval().as_millis(),
                session.as_millis()
            ));
        }
        problems
    }
}

#[async_trait]
impl Source for KafkaSource {
    fn system(&self) -> &'static str {
        "kafka"
    }

    fn capabilities(&self) -> Capabilities {
        let mut capabilities = Capabilities::new()
            .counts_nacks(false)
            .has_broker_ids(true)
            .acks_in_order(true)
            .orders_by_key(true)
            .redelivers_in_order(true);
        capabilities.max_payload = self.max_payload;
        capabilities
    }

    fn id_places(&self) -> Vec<Place> {
        vec![Place::CloudEventId, Place::header(ID), Place::header("id")]
    }

    fn place_problem(
        &self,
        purpose: Purpose,
        places: &[Place],
        is_transformed: bool,
    ) -> Option<String> {
        let problem =
            "with `ordered_by_partition`, the key is the partition; use the header `kafka-key`";
        (self.ordered_by == OrderedBy::Partition
            && identifies_by_key(purpose, places, is_transformed))
        .then(|| problem.to_owned())
    }

    fn queue_name(&self) -> Option<String> {
        let cluster = self.cluster.locator.broker_name(self.system());
        let (_, group) = self.setting("group.id")?;
        let topics = Vec::from_iter(self.topics.iter().map(String::as_str)).join("`, `");
        let queue = format!("`{topics}` in the group `{group}`");
        Some(queue_name::join(&queue, &cluster))
    }

    fn queues(&self) -> Vec<String> {
        let cluster = self.cluster.locator.broker_name(self.system());
        let (_, group) = self.setting("group.id").unwrap_or_default();
        let name = |topic| queue_name::join(&format!("`{topic}` in the group `{group}`"), &cluster);
        self.topics.iter().map(name).collect()
    }

    fn queue_of(&self, message: &Envelope) -> Option<usize> {
        let (topic, _) = message.broker_id.as_deref()?.split_once(':')?;
        self.topics.iter().position(|it| it == topic)
    }

    fn log(&self) -> Option<&dyn Log> {
        Some(self)
    }

    fn reservations(&self) -> Vec<Reservation> {
        let cluster = &self.cluster.locator;
        let (_, group) = self.setting("group.id").unwrap_or_default();
        let topics = self.topics.iter().map(|topic| {
            sole_reader(
                cluster,
                &format!("the Kafka topic `{topic}` in the group `{group}`"),
            )
        });
        let instance = self.setting("group.instance.id").map(|(name, id)| {
            let description = format!(
                "the Kafka `{name}` `{id}` in the group `{group}`, so they would keep evicting each other: `set` a \
                 different id on each source, or consume all topics with one source (`Kafka::topics`)"
            );
            Reservation::new(cluster, description)
        });
        topics.chain(instance).collect()
    }

    fn read(&self, mut message: Envelope) -> Envelope {
        read_properties(&mut message, PROPERTIES);
        message
    }

    fn problems(&self) -> Vec<String> {
        let mut problems = self.cluster.problems(&self.settings);
        if self.topics.is_empty() {
            problems.push(
                "the Kafka source has no topic: pass at least one to `Kafka::topics`".to_owned(),
            );
        }
        for topic in &self.topics {
            let is_legal = |c: char| c.is_ascii_alphanumeric() || "._-".contains(c);
            if topic.is_empty() || topic.len() > MAX_TOPIC_BYTES || !topic.chars().all(is_legal) {
                problems.push(format!(
                    "`{topic}` is not a valid Kafka topic name (1 to {MAX_TOPIC_BYTES} letters, digits, `.`, `_` and \
                     `-`): correct it in `Kafka::topic`"
                ));
            }
        }
        match self.setting("group.id") {
            None | Some((_, "")) => problems.push(format!(
                "the Kafka source for {:?} has no consumer group (`group.id`), so it cannot commit offsets: set one \
                 with `.group(\"..\")`",
                self.topics
            )),
            Some(_) => {}
        }
        problems.extend(self.setting_problems());
        if let Err(error) = self.config().create_native_config() {
            problems.push(config_error(&error));
        }
        problems
    }

    /// Reads the topics' retention and maximum message size from the brokers.
    async fn inspect(&self, limits: &ConsumerLimits) -> Result<BrokerInfo, SourceError> {
        let mut capabilities = self.capabilities();
        if limits.redelivery_window.is_some() && self.max_payload.is_some() {
            let why = "the topics' settings are not read if you declare both the window and `max_payload`";
            return Ok(BrokerInfo::new(capabilities).not_checked("unclean leader election", why));
        }

        let config = self.cluster.config(&[], &self.settings);
        let topics = match self.cluster.locate(config).await? {
            (config, None) => {
                topic::describe(config, self.topics.iter().cloned().collect()).await?
            }
            // In rdkafka 0.40, that client never polls the queue on which librdkafka asks for a token.
            (_, Some(_)) => Topics::unreadable("rdkafka's admin client cannot use a token"),
        };
        if limits.redelivery_window.is_none() {
            capabilities.redelivery_window = topics.retention;
            capabilities.redelivery_setting = Some("retention.ms + segment.ms");
            capabilities.redelivery_remedy = Some(REDELIVERY_REMEDY);
        }
        if self.max_payload.is_none() {
            capabilities.max_payload = topics.max_payload;
        }
        let info = BrokerInfo::new(capabilities).warnings(topics.warnings);
        Ok(match topics.unreadable {
            Some(why) => info
                .not_checked("retention, message size and unclean leader election", &why)
                .unknown_window(why),
            None => info,
        })
    }

    async fn skipped(&self) -> Vec<Gap> {
        self.skipped.take().await
    }

    async fn gap(&self) -> Result<Option<Gap>, SourceError> {
        let gaps = self.observe(Group::gaps).await?;
        Ok(self.skipped.all_but_first(gaps))
    }

    async fn old_history(&self, cutoff: SystemTime) -> Result<Option<String>, SourceError> {
        let (history, empty) = self.observe(move |group| group.old_history(cutoff)).await?;
        *self.checked_start.lock() = history.is_none().then(|| CheckedStart {
            cutoff,
            at: Instant::now(),
            empty,
        });
        Ok(history)
    }

    async fn queue_depth(&self) -> Result<QueueDepth, SourceError> {
        self.observe(Group::lag)
            .await
            .map(QueueDepth::Unacknowledged)
    }

    async fn open(&self, prefetch: NonZeroUsize) -> Result<Assignment, SourceError> {
        self.fencing.check()?;
        let (config, token) = self.cluster.locate(self.config()).await?;
        let options = Options {
            fencing: self.fencing.clone(),
            config,
            token,
            skipped: self.skipped.clone(),
            checked_start: self.checked_start.lock().clone(),
            topics: self.topics.iter().cloned().collect(),
            prefetch,
            ordered_by: self.ordered_by,
            skips_null_bodies: self.skips_null_bodies,
            revoke_timeout: self.revoke_timeout.min(self.poll_interval() / 2),
            session_timeout: self.milliseconds("session.timeout.ms", 45_000),
        };
        assignment::new(options).await
    }
}

#[cfg(test)]
mod tests;
