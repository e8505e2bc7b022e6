//! Reads a group's positions on all partitions, with a client that never joins the group.
//!
//! The number of requests depends on the topics and brokers, not on the partitions. Transaction markers count as lag
//! until they are read: the fetcher commits past them, so an idle topic reaches zero.

use std::collections::BTreeMap;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::time::{Duration, SystemTime};

use inbox_core::BoxError;
use inbox_core::adapter::{Gap, SourceError};
use rdkafka::config::ClientConfig;
use rdkafka::consumer::Consumer as _;
use rdkafka::error::KafkaResult;
use rdkafka::{Offset, TopicPartitionList};
use tokio::sync::oneshot;

use super::broker::{brokers, consumer};
use super::context::{Client, events};
use super::gap::deleted;
use super::member::{EmptyPartition, check_topic};
use super::message::timestamp;
use super::thread::ClientThread;
use super::token::Token;

pub(super) const TIMEOUT: Duration = Duration::from_secs(3);

/// How often an idle client is polled, which renews its token and drains its log.
const POLL_INTERVAL: Duration = Duration::from_millis(250);

type Request = Box<dyn FnOnce(&Group) + Send>;

/// The client's thread, which ends when this is dropped. The runtime's shutdown would wait for a blocking task
/// without a limit.
pub(super) struct Observer {
    /// Must be dropped first, because that tells the thread to end.
    requests: mpsc::Sender<Request>,
    _thread: ClientThread,
}

impl Observer {
    pub(super) fn start(
        mut config: ClientConfig,
        token: Option<Token>,
        topics: Vec<String>,
    ) -> Result<Self, SourceError> {
        config.remove("group.instance.id");
        let (requests, requested) = mpsc::channel::<Request>();
        let serve = move || {
            // Opening the source reports the same error.
            let Ok(client) = consumer(&config, token) else {
                return;
            };
            let group = Group {
                config,
                client,
                topics,
            };
            loop {
                match requested.recv_timeout(POLL_INTERVAL) {
                    Ok(request) => request(&group),
                    Err(RecvTimeoutError::Timeout) => {}
                    Err(RecvTimeoutError::Disconnected) => return,
                }
                events(&group.client).for_each(drop);
            }
        };
        let thread = ClientThread::spawn("inbox-kafka-observer", serve)
            .map_err(|error| SourceError::with_source("cannot start a thread for Kafka", error))?;
        Ok(Self {
            requests,
            _thread: thread,
        })
    }

    /// Runs `reading` on the client's thread.
    pub(super) async fn read<T: Send + 'static>(
        &self,
        reading: impl FnOnce(&Group) -> Result<T, BoxError> + Send + 'static,
    ) -> Result<T, SourceError> {
        let (respond, response) = oneshot::channel();
        drop(
            self.requests
                .send(Box::new(|group| drop(respond.send(reading(group))))),
        );
        let result = response
            .await
            .unwrap_or_else(|_| Err("the client is not running".into()));
        result.map_err(|error| {
            SourceError::with_source("cannot read the Kafka group's offsets", error)
        })
    }
}

pub(super) struct Group {
    config: ClientConfig,
    pub(super) client: Client,
    topics: Vec<String>,
}

/// The offsets of one partition.
pub(super) struct Position {
    pub(super) topic: String,
    pub(super) partition: i32,
    pub(super) start: i64,
    pub(super) end: i64,
    pub(super) committed: Option<i64>,
}

/// The partitions of a source's topics. Only those with a leader can report their offsets.
#[derive(Default)]
struct Partitions {
    available: TopicPartitionList,
    /// The name of a partition that has no leader, if there is one.
    leaderless: Option<String>,
}

impl Partitions {
    fn require_all(&self) -> Result<(), SourceError> {
        match &self.leaderless {
            Some(name) => Err(SourceError::new(format!(
                "the partition `{name}` has no leader"
            ))),
            None => Ok(()),
        }
    }
}

impl Group {
    pub(super) fn lag(&self) -> Result<u64, BoxError> {
        let partitions = self.partitions()?;
        partitions.require_all()?;
        let lags = self
            .positions(&partitions.available)?
            .into_iter()
            .map(|it| {
                // The group reads from the start if it has no offset, or if retention has passed it.
                let next = it.committed.unwrap_or(it.start).max(it.start);
                u64::try_from(it.end - next).unwrap_or(0)
            });
        Ok(lags.sum())
    }

    /// Returns the gaps of a group without members. A member may have fetched the records before they were deleted.
    pub(super) fn gaps(&self) -> Result<Vec<Gap>, BoxError> {
        let partitions = self.partitions()?;
        let gaps = Vec::from_iter(
            self.positions(&partitions.available)?
                .into_iter()
                .filter_map(|it| {
                    deleted(
                        self.name(),
                        &it.topic,
                        it.partition,
                        it.committed?,
                        it.start,
                    )
                }),
        );
        if !gaps.is_empty() && !self.has_members()? {
            return Ok(gaps);
        }
        partitions.require_all()?;
        Ok(Vec::new())
    }

    /// Returns the offsets of the partitions that have a leader.
    pub(super) fn available(&self) -> Result<Vec<Position>, BoxError> {
        self.positions(&self.partitions()?.available)
    }

    fn has_members(&self) -> KafkaResult<bool> {
        let found = self.client.fetch_group_list(Some(self.name()), TIMEOUT)?;
        let is_active = |state| !matches!(state, "Empty" | "Dead");
        Ok(found.groups().iter().any(|group| is_active(group.state())))
    }

    /// Describes how to set the offsets of the partitions that have none, and begin with a record from before `cutoff`.
    ///
    /// Also returns the partitions that are empty.
    pub(super) fn old_history(
        &self,
        cutoff: SystemTime,
    ) -> Result<(Option<String>, Vec<EmptyPartition>), BoxError> {
        // A partition without a leader delivers nothing. When it returns, the fetcher checks its first record.
        let all = self.partitions()?.available;
        let positions = self.positions(&all)?;
        let empty = positions.iter().filter(|it| it.start == it.end);
        let empty = empty
            .map(|it| (it.topic.clone(), it.partition, it.end))
            .collect();
        Ok((self.old_partitions(&all, positions, cutoff)?, empty))
    }

    fn old_partitions(
        &self,
        all: &TopicPartitionList,
        positions: Vec<Position>,
        cutoff: SystemTime,
    ) -> Result<Option<String>, BoxError> {
        if positions.is_empty() {
            return Ok(None);
        }
        // The ends are read again, because a busy member may have committed beyond them in the meantime.
        let ends = self.offsets_at(all, Offset::End)?;
        let mut partitions = TopicPartitionList::new();
        for (it, end) in positions.into_iter().zip(ends) {
            // The client also starts again if the offset is beyond the end, because the log was replaced.
            if it.start < it.end && (it.committed.is_none() || it.committed > end) {
                partitions.add_partition(&it.topic, it.partition);
            }
        }
        if partitions.count() == 0 {
            return Ok(None);
        }
        // After a compaction, the first record is not at the start of the log.
        let firsts = self.offsets_at(&partitions, Offset::Offset(0))?;
        let cutoff = Offset::Offset(timestamp(cutoff).unwrap_or_default());
        let recent = self.offsets_at(&partitions, cutoff)?;
        let mut old = BTreeMap::<_, Vec<_>>::new();
        for ((entry, first), recent) in partitions.elements().iter().zip(firsts).zip(recent) {
            if first.is_some_and(|first| recent.is_none_or(|recent| first < recent)) {
                let numbers = old.entry(entry.topic().to_owned()).or_default();
                numbers.push(entry.partition().to_string());
            }
        }
        let topics = old
            .iter()
            .map(|(topic, numbers)| format!(" --topic {topic}:{}", numbers.join(",")));
        let (group, topics) = (self.name(), String::from_iter(topics));
        Ok((!old.is_empty()).then(|| {
            format!(
                "the Kafka group `{group}` has no offset for some partitions; stop any other members, and run \
                 `kafka-consumer-groups --bootstrap-server {} --group {group}{topics} --reset-offsets --execute \
                 START`, where START is `--to-offset N`, `--to-datetime 2026-12-24T02:00:00.000Z`, `--to-latest` or \
                 `--to-earliest`",
                brokers(&self.config)
            )
        }))
    }

    fn name(&self) -> &str {
        self.config.get("group.id").unwrap_or_default()
    }

    fn partitions(&self) -> Result<Partitions, SourceError> {
        let mut partitions = Partitions::default();
        for topic in &self.topics {
            for (number, has_leader) in check_topic(&self.config, &self.client, topic, TIMEOUT)? {
                if has_leader {
                    partitions.available.add_partition(topic, number);
                } else {
                    partitions.leaderless = Some(format!("{topic}/{number}"));
                }
            }
        }
        Ok(partitions)
    }

    fn positions(&self, partitions: &TopicPartitionList) -> Result<Vec<Position>, BoxError> {
        if partitions.count() == 0 {
            return Ok(Vec::new());
        }
        // The commits come last, so that records that are processed between the requests are neither lag nor a gap.
        let ends = self.offsets_at(partitions, Offset::End)?;
        let starts = self.offsets_at(partitions, Offset::Beginning)?;
        let commits = self.client.committed_offsets(partitions.clone(), TIMEOUT)?;
        let entries = commits.elements().into_iter().zip(offsets(&commits)?);
        let edges = starts.into_iter().zip(ends);
        let positions = entries
            .zip(edges)
            .map(|((entry, committed), (start, end))| {
                let (start, end) = start
                    .zip(end)
                    .ok_or("a partition's leader reported no offset")?;
                Ok(Position {
                    topic: entry.topic().to_owned(),
                    partition: entry.partition(),
                    start,
                    end,
                    committed,
                })
            });
        positions.collect()
    }

    /// Returns the offset of each partition at an edge of its log, or of its first record since a time.
    fn offsets_at(
        &self,
        partitions: &TopicPartitionList,
        time: Offset,
    ) -> KafkaResult<Vec<Option<i64>>> {
        let mut query = partitions.clone();
        query.set_all_offsets(time)?;
        offsets(&self.client.offsets_for_times(query, TIMEOUT)?)
    }
}

/// Returns the offsets of a response, which librdkafka keeps in the order of the request.
fn offsets(response: &TopicPartitionList) -> KafkaResult<Vec<Option<i64>>> {
    let entries = response.elements().into_iter();
    entries
        .map(|entry| {
            entry.error()?;
            Ok(match entry.offset() {
                Offset::Offset(offset) => Some(offset),
                _ => None,
            })
        })
        .collect()
}
