//! Finds records that were deleted unread: the group's position is below the start of the partition's log.
//!
//! While a partition has an owner, only that member can tell, because the committed offset trails the records that it
//! has fetched.

use std::sync::atomic::Ordering;
use std::time::Duration;

use inbox_core::adapter::Gap;
use rdkafka::consumer::Consumer as _;
use rdkafka::error::KafkaResult;
use rdkafka::{Offset, TopicPartitionList};

use super::member::Member;
use crate::brokers::common::deleted_unread;
use crate::log_limit::log_limited;

/// Two requests must fit into the smallest `max.poll.interval.ms`.
const TIMEOUT: Duration = Duration::from_secs(2);

/// Looks for gaps if the client has reset an offset. Call this before the next poll, which would move the position.
pub(super) fn check(member: &Member) {
    let was_reset = &member.client.context().was_reset;
    if was_reset.swap(false, Ordering::Relaxed)
        && let Err(error) = compare_positions(member)
    {
        log_limited!(error, (), %error, "a Kafka offset was reset, and checking for missed messages failed");
    }
}

fn compare_positions(member: &Member) -> KafkaResult<()> {
    let Member {
        client, options, ..
    } = member;
    let (fetched, committed) = (client.position()?, client.committed(TIMEOUT)?);
    let mut starts = client.assignment()?;
    starts.set_all_offsets(Offset::Beginning)?;
    let starts = client.offsets_for_times(starts, TIMEOUT)?;
    let group = options.config.get("group.id").unwrap_or_default();
    for entry in starts.elements() {
        let (topic, partition) = (entry.topic(), entry.partition());
        let offset =
            |list: &TopicPartitionList| match list.find_partition(topic, partition)?.offset() {
                Offset::Offset(offset) => Some(offset),
                _ => None,
            };
        // A new group has neither offset, and has missed nothing.
        if let Some(next) = offset(&fetched).max(offset(&committed))
            && let Offset::Offset(start) = entry.offset()
        {
            let gap = deleted(group, topic, partition, next, start);
            options.skipped.add_all(gap);
        }
    }
    Ok(())
}

/// Returns the gap between the offset that a group would read `next` and the `start` of the log, if there is one.
pub(super) fn deleted(
    group: &str,
    topic: &str,
    partition: i32,
    next: i64,
    start: i64,
) -> Option<Gap> {
    (next < start).then(|| {
        let reader = format!("the group `{group}` of the Kafka partition `{topic}/{partition}`");
        deleted_unread(reader, start - next, start)
    })
}
