//! The group's positions, and samples of the records around them.
//!
//! A partition is named like `orders/0/CLUSTER_ID`, because the offsets of another cluster mean nothing here.

use std::ops::Range;
use std::time::{Duration, Instant};

use async_trait::async_trait;
use inbox_core::adapter::{Log, LogPosition, SourceError};
use inbox_core::{BoxError, Envelope};
use rdkafka::consumer::Consumer as _;
use rdkafka::message::Message as _;
use rdkafka::{Offset, TopicPartitionList};

use super::context::{Client, Event, assign, events, unassign};
use super::message;
use super::observer::{Group, TIMEOUT};
use super::source::KafkaSource;

const POLL_PAUSE: Duration = Duration::from_millis(5);

/// Some offsets of a topic's partition.
type Wanted = (String, i32, Range<i64>);

#[async_trait]
impl Log for KafkaSource {
    async fn positions(&self) -> Result<Vec<LogPosition>, SourceError> {
        self.observe(positions).await
    }

    async fn sample(
        &self,
        ranges: &[(String, Range<u128>)],
        limit: usize,
    ) -> Result<Vec<Vec<Envelope>>, SourceError> {
        let wanted = ranges.iter().map(|(name, range)| {
            let (topic, partition) = split(name);
            let start = range.start.max(range.end.saturating_sub(limit as u128));
            let [start, end] = [start, range.end].map(|it| i64::try_from(it).unwrap_or(i64::MAX));
            (topic.to_owned(), partition.parse().unwrap_or(0), start..end)
        });
        let (wanted, ordered_by, skips_null_bodies) = (
            Vec::from_iter(wanted),
            self.ordered_by,
            self.skips_null_bodies,
        );
        self.observe(move |group| {
            let mut samples = vec![Vec::new(); wanted.len()];
            read(&group.client, &wanted, |index, record| {
                if !skips_null_bodies || record.payload().is_some() {
                    samples[index].push(message::envelope(record, ordered_by));
                }
            })?;
            Ok(samples)
        })
        .await
    }

    fn how_to_move(&self, partition: &str, offset: u128) -> String {
        let ((topic, number), (_, group)) = (
            split(partition),
            self.setting("group.id").unwrap_or_default(),
        );
        format!(
            "`kafka-consumer-groups --bootstrap-server HOST:PORT --group {group} --topic {topic}:{number} \
             --reset-offsets --to-offset {offset} --execute`"
        )
    }
}

fn split(name: &str) -> (&str, &str) {
    let mut parts = name.split('/');
    (
        parts.next().unwrap_or_default(),
        parts.next().unwrap_or_default(),
    )
}

fn positions(group: &Group) -> Result<Vec<LogPosition>, BoxError> {
    let available = group.available()?;
    let cluster = group
        .client
        .client()
        .fetch_cluster_id(TIMEOUT)
        .unwrap_or_default();
    let positions = available.into_iter().map(|it| {
        // The ends were read first, so a busy member may have committed beyond them.
        let next = it.committed.unwrap_or(it.start).max(it.start).min(it.end);
        let [next, end] = [next, it.end].map(|it| u128::try_from(it).unwrap_or(0));
        LogPosition::new(
            format!("{}/{}/{cluster}", it.topic, it.partition),
            next,
            end,
        )
    });
    Ok(positions.collect())
}

/// Passes the records of each range to `take`, with the index of that range. Leaves out what does not arrive in time,
/// such as unreadable records.
fn read(
    client: &Client,
    wanted: &[Wanted],
    mut take: impl FnMut(usize, &rdkafka::message::BorrowedMessage<'_>),
) -> Result<(), BoxError> {
    let mut partitions = TopicPartitionList::new();
    for (topic, partition, range) in wanted {
        partitions.add_partition_offset(topic, *partition, Offset::Offset(range.start))?;
    }
    assign(client, &partitions)?;
    let deadline = Instant::now() + TIMEOUT;
    // Unlike a record, the position also passes transaction markers.
    let is_done = |positions: TopicPartitionList| {
        wanted.iter().all(|(topic, partition, range)| {
            let position = positions
                .find_partition(topic, *partition)
                .map(|it| it.offset());
            matches!(position, Some(Offset::Offset(offset)) if offset >= range.end)
        })
    };
    while Instant::now() < deadline && !client.position().is_ok_and(is_done) {
        std::thread::sleep(POLL_PAUSE);
        for event in events(client) {
            if let Event::Record(record) = event
                && let Some(index) = wanted.iter().position(|(topic, partition, range)| {
                    topic == record.topic()
                        && *partition == record.partition()
                        && range.contains(&record.offset())
                })
            {
                take(index, &record);
            }
        }
    }
    unassign(client, &partitions);
    Ok(())
}
