//! Kafka topics as a source: the options, their checks, and joining the group.

use std::collections::BTreeSet;
use std::num::NonZeroUsize;
use std::time::Duration;

use async_trait::async_trait;
use inbox_core::{
    Assignment, BrokerInfo, Capabilities, ConsumerLimits, IdSource, Reservation, Source,
    SourceError,
};
use rdkafka::config::ClientConfig;

use super::broker::{Kafka, Settings, config_error, is_on};
use super::member::{Fencing, Options};
use super::message::{ID, OrderedBy, TYPE};
use super::{assignment, topic};
use crate::brokers::common::{id_options, sole_reader};

const MAX_TOPIC_BYTES: usize = 249;

const REVOKE_TIMEOUT: Duration = Duration::from_secs(10);

/// The smallest `max.poll.interval.ms`, in milliseconds: the client is polled at least four times a second, and a
/// revoked partition gets half of the interval to finish what is in flight.
const MIN_POLL_INTERVAL: u64 = 5_000;

const DEFAULTS: [(&str, &str); 8] = [
    ("enable.auto.commit", "false"),
    ("enable.auto.offset.store", "false"),
    ("auto.offset.reset", "earliest"),
    ("partition.assignment.strategy", "cooperative-sticky"),
    // librdkafka buffers on top of our prefetch, by default 100,000 messages.
    ("queued.min.messages", "1000"),
    ("queued.max.messages.kbytes", "8192"),
    // The default of one second after a full buffer would starve a busy partition.
    ("fetch.queue.backoff.ms", "10"),
    ("max.poll.interval.ms", "300000"),
];

/// Topics of a Kafka cluster as a source of messages; made by [`Kafka::topic`].
///
/// Each time it is opened, it joins its consumer group as a new member. Of each partition it commits only the
/// contiguous prefix of records that are done. It reads at most 10,000 records (or the prefetch, if that is more) from the
/// first one that is not done; then that partition waits.
///
/// # What becomes of a record
///
/// Headers, key, timestamp and value are in the [`Envelope`](inbox_core::Envelope); the value is not touched. The headers
/// `message-id`, `message-type`, `content-type` and `correlation-id` also fill the properties of that name. The id is
/// a CloudEvent's `source` and `id`, else the header `message-id` or `id`; never topic, partition and offset, because a
/// producer that repeats itself writes a second record at another offset.
///
/// A null body (a tombstone) is an empty payload with the header `kafka-tombstone`. It is `None` to a handler that takes an
/// `Option` and undecodable for one that needs a value, unless [`skip_null_bodies`](Self::skip_null_bodies) passes it over.
/// Where the partition is the envelope's key, the record's own is in the header `kafka-key`. The client cannot read a
/// header whose name is not UTF-8: it arrives as U+FFFD without a value.
///
/// # Order
///
/// Records with the same key, which are in one partition, go to one worker, one after another; records without a key and
/// those with different ones do not wait for each other. [`ordered_by_partition`](Self::ordered_by_partition) keeps the
/// order of all records of a partition. A handler's own `order_by` goes before both.
///
/// # What comes again
///
/// Kafka has neither delays nor redelivery. The runtime keeps short delays in memory and parks a message in the
/// database for long ones, so no partition stalls. Uncommitted records of a partition that moves are delivered again to
/// the new owner, which skips those that were processed.
///
/// A message can crash its process, so starts are counted for records that were in flight during a crash. To identify
/// them, the metadata of each committed offset says how far records may have been started, and none is delivered beyond
/// that. Without this metadata (offsets set by hand), one prefetch of records counts as started.
///
/// If a partition's log shrinks below what was read (the topic was recreated, or a broker lost its tail), it is read
/// again from there. Still, delete a topic only while nobody consumes it: if the new one has grown past the old offset
/// by the next fetch, the client continues in the middle, and this cannot be detected.
///
/// # Compressed records
///
/// Gzip, Snappy and LZ4 are read. For Zstandard name `rdkafka` among your dependencies and switch its feature `zstd` on; until
/// then the source is down with that reason.
///
/// # Rebalances
///
/// When a partition is revoked, none of its records starts any more, running handlers get
/// [`revoke_timeout`](Self::revoke_timeout) to finish, and the offset is committed. A partition that was lost, because
/// the group evicted this member, is not committed. The default `partition.assignment.strategy` is
/// `cooperative-sticky`; all members of a group need the same.
///
/// A `group.instance.id` must be unique in its group. When another process takes it, the source is down with that reason
/// for the time of `session.timeout.ms`, and then joins again.
///
/// # Outages
///
/// librdkafka connects again by itself, and what is unsettled stays valid while the group keeps the member. When no
/// broker has answered for the time of `session.timeout.ms`, the source counts as lost and is opened anew.
#[derive(Debug, Clone)]
pub struct KafkaSource {
    cluster: Kafka,
    topics: BTreeSet<String>,
    settings: Settings,
    id_sources: Vec<IdSource>,
    type_header: String,
    ordered_by: OrderedBy,
    skips_null_bodies: bool,
    revoke_timeout: Duration,
    max_payload: Option<u64>,
    redelivery_window: Option<Duration>,
    fencing: Fencing,
}

impl Kafka {
    /// A source that consumes the topic `name`; it needs a [`group`](KafkaSource::group).
    pub fn topic(&self, name: impl Into<String>) -> KafkaSource {
        self.topics([name])
    }

    /// A source that consumes several topics as one.
    pub fn topics<T: Into<String>>(&self, names: impl IntoIterator<Item = T>) -> KafkaSource {
        KafkaSource {
            cluster: self.clone(),
            topics: names.into_iter().map(Into::into).collect(),
            settings: Settings::default(),
            id_sources: vec![
                IdSource::CloudEvents,
                IdSource::Header(ID.to_owned()),
                IdSource::Header("id".to_owned()),
            ],
            type_header: TYPE.to_owned(),
            ordered_by: OrderedBy::Key,
            skips_null_bodies: false,
            revoke_timeout: REVOKE_TIMEOUT,
            max_payload: None,
            redelivery_window: None,
            fencing: Fencing::default(),
        }
    }
}

impl KafkaSource {
    /// The consumer group, which shares the partitions and remembers how far they are done. Required.
    #[must_use]
    pub fn group(self, name: impl Into<String>) -> Self {
        self.set("group.id", name)
    }

    /// A setting of librdkafka for this source, for example `session.timeout.ms` or `group.instance.id`.
    #[must_use]
    pub fn set(mut self, name: impl Into<String>, value: impl Into<String>) -> Self {
        self.settings.set(name, value);
        // No longer the member that it was cloned from.
        self.fencing = Fencing::default();
        self
    }

    id_options!(
        "a CloudEvent's `source` and `id`, the headers `message-id` (also [`IdSource::Property`]) and `id`."
    );

    /// The header that holds the message type, unless the message is a CloudEvent. The default is `message-type`.
    #[must_use]
    pub fn type_header(mut self, name: impl Into<String>) -> Self {
        self.type_header = name.into();
        self
    }

    /// Keeps the order of all records of a partition, whatever their keys are: one after another, each when the one
    /// before it is done or waits in the database.
    ///
    /// [`Envelope::key`](inbox_core::Envelope::key) is then `topic/partition` instead of the record's own key.
    #[must_use]
    pub const fn ordered_by_partition(mut self) -> Self {
        self.ordered_by = OrderedBy::Partition;
        self
    }

    /// Skips records without a body (tombstones of a compacted topic): they count as done, and no handler sees them.
    #[must_use]
    pub const fn skip_null_bodies(mut self) -> Self {
        self.skips_null_bodies = true;
        self
    }

    /// How long a revoked partition waits for running handlers, and the group with it. The default is 10 seconds; the
    /// maximum is half of `max.poll.interval.ms`. A handler that takes longer may still commit; the new owner then
    /// skips its message as a duplicate.
    #[must_use]
    pub const fn revoke_timeout(mut self, wait: Duration) -> Self {
        self.revoke_timeout = wait;
        self
    }

    /// Your promise of how far back the group's offsets are ever reset. Replaces the topic's `retention.ms` +
    /// `segment.ms` in the check of the retention. Required for topics that keep records for ever, such as compacted
    /// ones.
    #[must_use]
    pub const fn redelivery_window(mut self, window: Duration) -> Self {
        self.redelivery_window = Some(window);
        self
    }

    /// The largest payload in bytes; by default the topic's `max.message.bytes`. The inbox refuses to start if the
    /// database could not store such a message.
    #[must_use]
    pub const fn max_payload(mut self, bytes: u64) -> Self {
        self.max_payload = Some(bytes);
        self
    }

    fn setting(&self, names: &[&str]) -> Option<(&str, &str)> {
        self.cluster.setting(&self.settings, names)
    }

    fn config(&self) -> ClientConfig {
        let mut defaults = DEFAULTS.to_vec();
        // With this protocol the brokers choose the assignment.
        if self.setting(&["group.protocol"]) == Some(("group.protocol", "consumer")) {
            defaults.retain(|(name, _)| *name != "partition.assignment.strategy");
        }
        self.cluster.config(&defaults, &self.settings)
    }

    fn milliseconds(&self, name: &str, default: u64) -> Duration {
        let set = self
            .setting(&[name])
            .and_then(|(_, value)| value.parse().ok());
        Duration::from_millis(set.unwrap_or(default))
    }

    fn poll_interval(&self) -> Duration {
        self.milliseconds("max.poll.interval.ms", 300_000)
    }

    /// Settings that would lose or needlessly repeat records.
    fn setting_problems(&self) -> Vec<String> {
        let mut problems = Vec::new();
        for names in [
            &["enable.auto.commit", "auto.commit.enable"][..],
            &["enable.auto.offset.store"],
        ] {
            if let Some((name, value)) = self.setting(names)
                && is_on(value)
            {
                problems.push(format!(
                    "the Kafka setting `{name}` is `{value}`, which commits records before they are processed, and a \
                     crash would lose them: remove it, offsets are committed by the source"
                ));
            }
        }
        if let Some((name, value)) = self.setting(&["auto.offset.reset"])
            && ["latest", "largest", "end"].contains(&&*value.trim().to_ascii_lowercase())
        {
            problems.push(format!(
                "the Kafka setting `{name}` is `{value}`, which skips records whenever the group has no offset, also \
                 after it expired: remove it (the inbox knows what it has processed). A new group that shall begin at \
                 the end gets its offsets before the first start, with `kafka-consumer-groups --reset-offsets \
                 --to-latest`"
            ));
        }
        if let Some((name, value)) = self.setting(&["isolation.level"])
            && value.trim().eq_ignore_ascii_case("read_uncommitted")
        {
            problems.push(format!(
                "the Kafka setting `{name}` is `{value}`, with which records of aborted transactions would be \
                 processed: remove it"
            ));
        }
        if let Some((name, value)) = self.setting(&["max.poll.interval.ms"])
            && value
                .parse::<u64>()
                .is_ok_and(|interval| interval < MIN_POLL_INTERVAL)
        {
            problems.push(format!(
                "the Kafka setting `{name}` is {value}, and half of it is what a revoked partition has to finish its \
                 work: set {MIN_POLL_INTERVAL} at least"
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
            .acks_in_order(true)
            .orders_by_key(true);
        capabilities.max_payload = self.max_payload;
        capabilities.redelivery_window = self.redelivery_window;
        capabilities
    }

    fn id_sources(&self) -> Vec<IdSource> {
        self.id_sources.clone()
    }

    fn reservations(&self) -> Vec<Reservation> {
        let cluster = &self.cluster.locator;
        let (_, group) = self.setting(&["group.id"]).unwrap_or_default();
        let topics = self.topics.iter().map(|topic| {
            sole_reader(
                cluster,
                &format!("the Kafka topic `{topic}` in the group `{group}`"),
            )
        });
        let instance = self.setting(&["group.instance.id"]).map(|(name, id)| {
            let description = format!(
                "the Kafka `{name}` `{id}` in the group `{group}`, so they would throw each other out for ever: `set` \
                 another one on each source, or read all topics with one (`Kafka::topics`)"
            );
            Reservation::new(cluster, description)
        });
        topics.chain(instance).collect()
    }

    fn problems(&self) -> Vec<String> {
        let mut problems = self.cluster.problems(&self.settings);
        if self.topics.is_empty() {
            problems.push("the Kafka source has no topic: name one in `Kafka::topics`".to_owned());
        }
        for topic in &self.topics {
            let is_legal = |c: char| c.is_ascii_alphanumeric() || "._-".contains(c);
            if topic.is_empty() || topic.len() > MAX_TOPIC_BYTES || !topic.chars().all(is_legal) {
                problems.push(format!(
                    "`{topic}` is no name of a Kafka topic (1 to {MAX_TOPIC_BYTES} letters, digits, `.`, `_` and `-`): \
                     correct it in `Kafka::topic`"
                ));
            }
        }
        match self.setting(&["group.id"]) {
            None | Some((_, "")) => problems.push(format!(
                "the Kafka source of {:?} has no consumer group (`group.id`), so nothing could be committed: name it \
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

    /// The retention and the largest message of the topics.
    async fn inspect(&self, _limits: &ConsumerLimits) -> Result<BrokerInfo, SourceError> {
        let mut capabilities = self.capabilities();
        if self.redelivery_window.is_some() && self.max_payload.is_some() {
            return Ok(BrokerInfo::new(capabilities));
        }

        let config = self.cluster.config(&[], &self.settings);
        let config = self.cluster.locate(config).await?;
        let topics = topic::describe(config, self.topics.iter().cloned().collect()).await?;
        if self.redelivery_window.is_none() {
            capabilities.redelivery_window = topics.retention;
            capabilities.redelivery_setting = Some("retention.ms + segment.ms");
        }
        if self.max_payload.is_none() {
            capabilities.max_payload = topics.max_payload;
        }
        Ok(BrokerInfo::new(capabilities).warnings(topics.warnings))
    }

    async fn open(&self, prefetch: NonZeroUsize) -> Result<Assignment, SourceError> {
        self.fencing.check()?;
        let options = Options {
            fencing: self.fencing.clone(),
            config: self.cluster.locate(self.config()).await?,
            topics: self.topics.iter().cloned().collect(),
            prefetch,
            ordered_by: self.ordered_by,
            type_header: self.type_header.clone(),
            skips_null_bodies: self.skips_null_bodies,
            revoke_timeout: self.revoke_timeout.min(self.poll_interval() / 2),
            session_timeout: self.milliseconds("session.timeout.ms", 45_000),
        };
        assignment::new(options).await
    }
}

#[cfg(test)]
mod tests;
