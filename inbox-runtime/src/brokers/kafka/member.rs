//! A member of the consumer group: subscribing, leaving, and deciding which errors end the assignment.

use std::cell::Cell;
use std::num::NonZeroUsize;
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};

use inbox_core::adapter::SourceError;
use parking_lot::Mutex;
use rdkafka::config::ClientConfig;
use rdkafka::consumer::Consumer as _;
use rdkafka::error::{KafkaError, RDKafkaErrorCode as Code};
use rdkafka::{Offset, TopicPartitionList};

use super::broker::{brokers, connect_error, consumer};
use super::context::Client;
use super::message::{OrderedBy, timestamp};
use super::state::Shared;
use super::token::Token;
use crate::brokers::common::Skipped;
use crate::log_limit::log_limited;

const METADATA_TIMEOUT: Duration = Duration::from_secs(10);

/// Two such requests, and one for the committed offsets, must fit into the smallest `max.poll.interval.ms`.
const EDGES_TIMEOUT: Duration = Duration::from_secs(1);

/// The requests of a rebalance: JoinGroup, the leader's Metadata, and SyncGroup.
const REBALANCE_REQUESTS: usize = 3;

/// The source's options, as the poller's thread needs them.
pub(super) struct Options {
    pub(super) config: ClientConfig,
    pub(super) token: Option<Token>,
    pub(super) topics: Vec<String>,
    pub(super) prefetch: NonZeroUsize,
    pub(super) ordered_by: OrderedBy,
    pub(super) skips_null_bodies: bool,
    pub(super) revoke_timeout: Duration,
    pub(super) session_timeout: Duration,
    pub(super) fencing: Fencing,
    pub(super) skipped: Skipped,
    pub(super) checked_start: Option<CheckedStart>,
}

impl Options {
    /// Returns `true` if a partition may not start at this record without another check.
    pub(super) fn is_too_old(&self, record_timestamp: Option<i64>) -> bool {
        let cutoff = self
            .checked_start
            .as_ref()
            .and_then(CheckedStart::current_cutoff);
        record_timestamp.is_some() && record_timestamp < cutoff.and_then(timestamp)
    }
}

/// A topic, one of its partitions that has no records, and the offset that its first record will get.
pub(super) type EmptyPartition = (String, i32, i64);

/// How long a member may take to join its group.
const JOIN_TIME: Duration = Duration::from_mins(1);

/// A check that found no partition that would start before `cutoff`.
#[derive(Debug, Clone)]
pub(super) struct CheckedStart {
    pub(super) cutoff: SystemTime,
    pub(super) at: Instant,
    pub(super) empty: Vec<EmptyPartition>,
}

impl CheckedStart {
    /// Advances the cutoff as the purge does, once the member has had time to join. A watermark may stand still, so a
    /// record just after it would otherwise pass every check, and then end every assignment.
    fn current_cutoff(&self) -> Option<SystemTime> {
        self.cutoff
            .checked_add(self.at.elapsed().saturating_sub(JOIN_TIME))
    }
}

/// Keeps a source out of its group for a while after another member took its `group.instance.id`.
///
/// Rejoining immediately would evict the other member, and both would look healthy while neither makes progress.
#[derive(Debug, Clone, Default)]
pub(super) struct Fencing(Arc<Mutex<Option<(Instant, String)>>>);

impl Fencing {
    pub(super) fn check(&self) -> Result<(), SourceError> {
        match &*self.0.lock() {
            Some((until, why)) if Instant::now() < *until => Err(SourceError::new(why)),
            _ => Ok(()),
        }
    }
}

pub(super) struct Member {
    pub(super) options: Options,
    pub(super) client: Arc<Client>,
    pub(super) shared: Arc<Shared>,
    outage_since: Cell<Option<Instant>>,
}

impl Member {
    /// Subscribes to the topics, which must exist.
    pub(super) fn subscribe(options: Options, shared: Arc<Shared>) -> Result<Self, SourceError> {
        let mut client = consumer(&options.config, options.token.clone())?;
        let waking = Arc::clone(&shared);
        client.set_nonempty_callback(move || waking.wake_poller());
        let topics: Vec<&str> = options.topics.iter().map(String::as_str).collect();
        for topic in &topics {
            check_topic(&options.config, &client, topic, METADATA_TIMEOUT)?;
        }
        client.subscribe(&topics).map_err(|error| {
            SourceError::new(format!(
                "cannot subscribe to the topics {topics:?} ({error})"
            ))
        })?;
        Ok(Self {
            options,
            client: Arc::new(client),
            shared,
            outage_since: Cell::new(None),
        })
    }

    /// Returns those of the partitions that are empty, or were when the source opened a moment ago.
    ///
    /// Their records are new, whatever their timestamps say. Only a committed offset can still show that later.
    pub(super) fn empty_among(&self, partitions: &TopicPartitionList) -> Vec<EmptyPartition> {
        let checked = self.options.checked_start.as_ref();
        let checked = checked.filter(|it| it.at.elapsed() < JOIN_TIME);
        let mut empty = checked.map(|it| it.empty.clone()).unwrap_or_default();
        let edges = |edge| {
            let mut query = partitions.clone();
            query.set_all_offsets(edge).ok()?;
            self.client.offsets_for_times(query, EDGES_TIMEOUT).ok()
        };
        if partitions.count() > 0
            && let Some(starts) = edges(Offset::Beginning)
            && let Some(ends) = edges(Offset::End)
        {
            for (start, end) in starts.elements().iter().zip(ends.elements()) {
                if let Offset::Offset(offset) = start.offset()
                    && start.offset() == end.offset()
                    && start.error().and(end.error()).is_ok()
                {
                    empty.push((start.topic().to_owned(), start.partition(), offset));
                }
            }
        }
        empty
    }

    /// Begins to leave the group, so that the others need not wait for the session to expire. A static member stays.
    ///
    /// Dropping the client is not enough: with `cooperative-sticky`, a member without partitions would not leave
    /// (librdkafka 2.16). This blocks while the broker does not respond, so the inbox limits its own wait.
    pub(super) fn leave(&self) {
        let options = &self.options;
        if options.config.get("group.instance.id").is_some() {
            return;
        }
        self.client.unsubscribe();
        // During a rebalance, librdkafka postpones that, and forgets it if the client is dropped first. It does not
        // report a rebalance, but the coordinator responds in order, so each read waits for the request before it. The
        // last read leaves time to act on a rebalance that has failed.
        let mut partitions = TopicPartitionList::new();
        for topic in &options.topics {
            partitions.add_partition(topic, 0);
        }
        for _ in 0..=REBALANCE_REQUESTS {
            let (partitions, timeout) = (partitions.clone(), options.session_timeout);
            if self.client.committed_offsets(partitions, timeout).is_err() {
                return;
            }
        }
    }

    /// Ends the assignment if librdkafka cannot recover from the error.
    pub(super) fn on_error(&self, error: &KafkaError) {
        let (code, is_fatal) = match error {
            KafkaError::PartitionEOF(_) => return,
            KafkaError::MessageConsumptionFatal(code) => (*code, true),
            KafkaError::MessageConsumption(code) => (*code, false),
            _ => return log_limited!(warn, error.to_string(), %error, "Kafka"),
        };
        // The event for a fatal error does not always carry the actual code.
        let fatal = self.client.client().fatal_error();
        let (code, is_fatal) = fatal.map_or((code, is_fatal), |(code, _)| (code, true));
        let remedy = match code {
            Code::FencedInstanceId | Code::UnreleasedInstanceId => return self.on_fenced(),
            Code::AllBrokersDown => {
                let since = self.outage_since.get().unwrap_or_else(Instant::now);
                return self.outage_since.set(Some(since));
            }
            Code::UnknownTopicOrPartition | Code::UnknownTopic => "was the topic deleted?",
            Code::TopicAuthorizationFailed | Code::GroupAuthorizationFailed => {
                "grant the user READ permission on the topic and the group"
            }
            Code::InconsistentGroupProtocol => {
                "the other members of the group use a different `partition.assignment.strategy`: use the same \
                 strategy, or a separate group"
            }
            Code::InvalidSessionTimeout => {
                "set `session.timeout.ms` between the broker's `group.min.session.timeout.ms` and \
                 `group.max.session.timeout.ms`"
            }
            Code::AutoOffsetReset => {
                "the group has no valid offset, and `auto.offset.reset` is `error`: set the group's offsets (see \
                 \"Moving a source back\" in the guide)"
            }
            Code::Authentication | Code::SaslAuthenticationFailed => {
                "check the token, or the user and password"
            }
            // librdkafka would refetch these records forever and block their partition.
            Code::NotImplemented => {
                "librdkafka does not support the records' format or compression: update it, or move the group's offset \
                 past them, which loses them"
            }
            // librdkafka also uses these codes for valid records that are too large, as received or decompressed.
            Code::BadCompression | Code::BadMessage => {
                "a response may be larger than `receive.message.max.bytes`, so raise that setting; only if that does \
                 not help are records corrupt: repair the log, or move the group's offset past them, which loses them"
            }
            Code::MessageSizeTooLarge => {
                "a record is too large to be fetched: raise `receive.message.max.bytes`"
            }
            _ if is_fatal => "the client cannot recover",
            _ => return log_limited!(warn, error.to_string(), %error, "Kafka"),
        };
        self.shared.lose(format!(
            "lost the Kafka topics {:?} ({code}): {remedy}",
            self.options.topics
        ));
    }

    fn on_fenced(&self) {
        let Options {
            config,
            fencing,
            session_timeout,
            ..
        } = &self.options;
        let why = format!(
            "another member of the Kafka group `{}` also uses the `group.instance.id` `{}`: give each source in each \
             process a unique id",
            config.get("group.id").unwrap_or_default(),
            config.get("group.instance.id").unwrap_or_default(),
        );
        *fencing.0.lock() = Some((Instant::now() + *session_timeout, why.clone()));
        self.shared.lose(why);
    }

    /// Records that a broker has responded.
    pub(super) fn end_outage(&self) {
        self.outage_since.set(None);
    }

    /// librdkafka reconnects automatically, but the group evicts a member that is unreachable for a whole session.
    pub(super) fn check_outage(&self) {
        let timeout = self.options.session_timeout;
        let since = self.outage_since.get();
        if since.is_none_or(|since| since.elapsed() < timeout) {
            return;
        }
        self.end_outage();
        let topic = self.options.topics.first().map(String::as_str);
        if let Err(error) = self.client.fetch_metadata(topic, Duration::from_secs(1)) {
            self.shared.lose(format!(
                "no Kafka broker at `{}` has responded for {timeout:?} ({error})",
                brokers(&self.options.config)
            ));
        }
    }
}

/// Returns `true` if the error stands for records at some position in a partition.
pub(super) const fn is_unreadable(error: &KafkaError) -> bool {
    matches!(
        error,
        KafkaError::MessageConsumption(
            Code::NotImplemented
                | Code::BadCompression
                | Code::BadMessage
                | Code::MessageSizeTooLarge
        )
    )
}

/// Checks that the brokers respond, and that the topic exists and is accessible. Returns the number of each partition,
/// and whether it has a leader.
pub(super) fn check_topic(
    config: &ClientConfig,
    client: &Client,
    topic: &str,
    timeout: Duration,
) -> Result<Vec<(i32, bool)>, SourceError> {
    let metadata = client
        .fetch_metadata(Some(topic), timeout)
        .map_err(|error| connect_error(config, client, &error))?;
    let code = match metadata.topics().iter().find(|found| found.name() == topic) {
        Some(found) => match found.error() {
            None => {
                return Ok(found
                    .partitions()
                    .iter()
                    .map(|partition| (partition.id(), partition.leader() >= 0))
                    .collect());
            }
            Some(error) => Code::from(error),
        },
        None => Code::UnknownTopic,
    };
    Err(SourceError::new(match code {
        Code::UnknownTopicOrPartition | Code::UnknownTopic => format!(
            "there is no topic `{topic}` at Kafka `{}`: create it, or correct its name in `Kafka::topic`",
            brokers(config)
        ),
        Code::TopicAuthorizationFailed => format!(
            "access to the topic `{topic}` is denied: grant the user READ permission on the topic and the group"
        ),
        code => format!("the topic `{topic}` cannot be consumed ({code})"),
    }))
}
