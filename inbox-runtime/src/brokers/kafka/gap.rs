//! Finds records that were deleted unread: the group's position is below the start of the partition's log.
//!
//! Only the partition's owner can tell, because the committed offset trails the records that it has fetched.

use std::sync::atomic::Ordering;
use std::time::Duration;

use rdkafka::consumer::Consumer as _;
use rdkafka::error::KafkaResult;
use rdkafka::{Offset, TopicPartitionList};

use super::member::Member;
use crate::brokers::common::deleted_unread;

/// Two requests must fit into the smallest `max.poll.interval.ms`.
const TIMEOUT: Duration = Duration::from_secs(2);

/// Looks for gaps if the client has reset an offset. Call this before the next poll, which would move the position.
pub(super) fn check(member: &Member) {
    let was_reset = &member.client.context().was_reset;
    if was_reset.swap(false, Ordering::Relaxed)
        && let Err(error) = compare_positions(member)
    {
        tracing::error!(%error, "a Kafka offset was reset, and checking for missed messages failed");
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
            && next < start
        {
            let reader =
                format!("the group `{group}` of the Kafka partition `{topic}/{partition}`");
            options
                .skipped
                .add(deleted_unread(reader, start - next, start));
        }
    }
    Ok(())
}
