//! A consumer group of a stream as a source: its options, their checks, and opening it.

use std::num::NonZeroUsize;
use std::ops::RangeInclusive;
use std::time::Duration;

use async_trait::async_trait;
use inbox_core::{
    Assignment, BrokerInfo, Capabilities, ConsumerLimits, IdSource, Reservation, Source,
    SourceError,
};
use redis::aio::MultiplexedConnection;
use redis::{RedisError, RedisResult};

use super::broker::Redis;
use super::group::Group;
use super::server::ServerInfo;
use super::{assignment, message};
use crate::brokers::common::{id_options, sole_reader};

const LEASE: Duration = Duration::from_secs(30);
const LEASES: RangeInclusive<Duration> = Duration::from_secs(1)..=Duration::from_secs(60 * 60);

/// Well above the longest time for which a read blocks.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(15);

/// A consumer group of a Redis stream as a source of messages; made by [`Redis::stream`].
///
/// It first reads what is pending under its [consumer name](Self::consumer_name), then new entries, and at least every 5
/// seconds claims those whose [lease](Self::lease) is over. It has two connections, so that no ack waits behind a read. Redis
/// cannot delay an entry, so retries wait in memory or are parked.
///
/// # The envelope
///
/// The field `payload` is the payload, and all others are headers. `message-id`, `type`, `content-type`, `correlation-id`
/// and `key` are also the properties of these names. The entry's own id gives the time, but never the message id: a producer
/// that repeats an `XADD` gets another one.
///
/// An entry without a [payload field](Self::payload_field) arrives as a JSON object of its fields. Redis knows no types, so
/// `amount 100` becomes `{"amount":"100"}`. A value that is not UTF-8 is an array of bytes.
///
/// # A missing stream or group
///
/// Both are made, at the start and whenever they are lost. The new group begins at the oldest entry, so that nothing is
/// skipped. That is refused if the entry is older than the inbox's retention, since it might be processed twice. To go on all
/// the same, or to begin elsewhere, make the group yourself with `XGROUP CREATE`.
///
/// # Trimming
///
/// An acked entry stays in the stream until you trim it, best by age (`XTRIM .. MINID`). Tell the builder that age as the
/// [`redelivery_window`](crate::InboxBuilder::redelivery_window). Entries that are trimmed while they are pending are logged
/// as an error; those that nobody has read yet go unnoticed. See also [what Redis can lose](Redis#what-redis-can-lose).
///
/// # Permissions
///
/// `~STREAM +@stream +eval`, `+select` for a database other than 0, and `+info` to check the server's version and eviction policy.
#[derive(Debug, Clone)]
pub struct RedisSource {
    broker: Redis,
    group: Group,
    payload_field: String,
    id_sources: Vec<IdSource>,
}

impl Redis {
    /// A source of the entries of the stream at `key`, which the instances in the consumer group `group` share.
    pub fn stream(&self, key: impl Into<String>, group: impl Into<String>) -> RedisSource {
        RedisSource {
            broker: self.clone(),
            group: Group {
                stream: key.into(),
                name: group.into(),
                consumer: host_name(),
                lease: LEASE,
            },
            payload_field: message::PAYLOAD.to_owned(),
            id_sources: vec![
                IdSource::CloudEvents,
                IdSource::Header(message::MESSAGE_ID.to_owned()),
            ],
        }
    }
}

fn host_name() -> String {
    std::fs::read_to_string("/proc/sys/kernel/hostname")
        .or_else(|_| std::env::var("COMPUTERNAME"))
        .map_or_else(|_| "inbox".to_owned(), |name| name.trim().to_owned())
}

impl RedisSource {
    /// This instance's name in the group. The default is the host's name on Linux and Windows, and `inbox` elsewhere.
    ///
    /// An instance that restarts under its name has its pending entries at once, without waiting for their lease. Two that
    /// share a name lose nothing: the one that connects gets duplicates of what the other has in flight. Whenever a source
    /// opens, it deletes the names that have nothing pending and have been idle for a lease.
    #[must_use]
    pub fn consumer_name(mut self, name: impl Into<String>) -> Self {
        self.group.consumer = name.into();
        self
    }

    /// How long the entries of an instance that died wait until another claims them: from a second to an hour, 30 seconds
    /// by default. It is renewed while they are in flight, so it limits no handler. Give all instances the same.
    #[must_use]
    pub const fn lease(mut self, lease: Duration) -> Self {
        self.group.lease = lease;
        self
    }

    /// The field that holds the payload. The default is `payload`.
    #[must_use]
    pub fn payload_field(mut self, name: impl Into<String>) -> Self {
        self.payload_field = name.into();
        self
    }

    id_options!("a CloudEvent's `source` and `id`, the field `message-id`.");

    async fn read_settings(&self, conn: &mut MultiplexedConnection) -> RedisResult<BrokerInfo> {
        // It may be forbidden. A lost connection shows in the next command.
        let info = redis::cmd("INFO").query_async(conn).await;
        let info = ServerInfo(info.unwrap_or_default());
        let mut broker_info = BrokerInfo::new(self.capabilities())
            .problems(info.problem())
            .warnings(info.warning());
        if !self.group.exists(conn).await?
            && let Some(oldest) = self.group.oldest(conn).await?
        {
            let age = oldest.added_at().and_then(|time| time.elapsed().ok());
            // Whole hours read better, and the retention's margin covers the rest.
            let hours = age.unwrap_or_default().as_secs() / 3600;
            broker_info.capabilities.redelivery_window = Some(Duration::from_hours(hours));
            broker_info.capabilities.redelivery_setting = Some("XGROUP CREATE .. 0");
            broker_info.warnings.push(format!(
                "{} is missing, so the stream is read from its oldest entry, provided that the retention reaches back to \
                 it: to decide otherwise, make the group with `XGROUP CREATE`",
                self.group
            ));
        }
        Ok(broker_info)
    }

    fn failed(&self, error: &RedisError) -> SourceError {
        SourceError::new(format!("{} cannot be used: {error}", self.group))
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
            .lease(self.group.lease)
    }

    fn id_sources(&self) -> Vec<IdSource> {
        self.id_sources.clone()
    }

    fn reservations(&self) -> Vec<Reservation> {
        vec![sole_reader(&self.broker.locator, &self.group.to_string())]
    }

    fn problems(&self) -> Vec<String> {
        let group = &self.group;
        let mut problems = Vec::from_iter(self.broker.problem());
        if group.stream.is_empty() || group.name.is_empty() {
            problems.push(format!("{group} lacks a name: give `Redis::stream` both"));
        }
        if !LEASES.contains(&group.lease) {
            problems.push(format!(
                "the `lease` of {group} is {:?}: choose one from a second to an hour",
                group.lease
            ));
        }
        problems
    }

    async fn inspect(&self, _limits: &ConsumerLimits) -> Result<BrokerInfo, SourceError> {
        let mut conn = self.broker.connect(RESPONSE_TIMEOUT).await?;
        let broker_info = self.read_settings(&mut conn).await;
        broker_info.map_err(|error| self.failed(&error))
    }

    async fn open(&self, prefetch: NonZeroUsize) -> Result<Assignment, SourceError> {
        let mut ack_conn = self.broker.connect(RESPONSE_TIMEOUT).await?;
        let joined = self.group.join(&mut ack_conn).await;
        joined.map_err(|error| self.failed(&error))?;
        let read_conn = self.broker.connect(RESPONSE_TIMEOUT).await?;
        let (group, field) = (self.group.clone(), self.payload_field.clone());
        Ok(assignment::open(
            group, ack_conn, read_conn, prefetch, field,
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
            (broker.stream("", "billing"), "lacks a name"),
            (broker.stream("orders", ""), "lacks a name"),
            (broker.stream("a", "b").lease(Duration::ZERO), "is 0ns"),
            (broker.stream("a", "b").lease(Duration::MAX), "to an hour"),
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
