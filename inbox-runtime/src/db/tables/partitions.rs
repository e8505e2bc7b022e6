//! The partitions of a consumer's claims.
//!
//! One rule places a claim: in a partition if its message was created at or after the consumer's `partitioned_from`,
//! and otherwise in the unpartitioned table. Each message therefore has one place, in which all its copies meet.
//!
//! A period gets its partition only once. If anything but the purge removes it, the partition is *lost*: claims for its
//! period fail until an operator restores it or accepts the loss.
//!
//! Every claim reads the consumer's record, so all processes agree. A running consumer moves to partitions by setting
//! `partitioned_from` to a time that no message can have yet. That time never decreases.

use std::ops::Range;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use super::consumers::ConsumerRow;
use crate::db::driver::time::seconds;
use crate::db::values::periods::Periods;

/// A table with one consumer's claims for one period. Returned by
/// [`Admin::partitions`](crate::admin::Admin::partitions).
#[derive(Debug, Clone, PartialEq, Eq, serde::Serialize)]
#[non_exhaustive]
pub struct Partition {
    /// The consumer that owns the claims.
    pub consumer: String,
    /// The table's name, without its schema.
    pub name: String,
    /// The earliest creation time that belongs to the partition.
    #[serde(with = "crate::serde_time")]
    pub start: SystemTime,
    /// The first creation time that no longer belongs to it.
    #[serde(with = "crate::serde_time")]
    pub end: SystemTime,
    /// The database's estimate of the number of claims.
    pub rows: u64,
    /// The size in bytes, including the index.
    pub bytes: u64,
    /// When the purge may drop the partition, or `None` if the consumer has no recorded retention, or its claims are
    /// [held](crate::admin::Admin::release_claims).
    #[serde(with = "crate::serde_time")]
    pub expires_at: Option<SystemTime>,
    /// Whether the partition accepts claims. This is `false` once the purge has begun to drop it.
    pub is_attached: bool,
}

/// How a consumer's partitions compare with its record.
#[derive(Debug, Default)]
pub(crate) struct Coverage {
    /// The periods that have a table.
    pub(crate) existing: Periods,
    /// The periods whose table is gone, although the purge did not drop it.
    pub(crate) lost: Periods,
    /// The names of the tables that are detached, although the purge is not dropping them.
    pub(crate) detached: Vec<String>,
}

/// Rounds a time down to a multiple of `period`.
pub(crate) fn period_start(time: SystemTime, period: Duration) -> SystemTime {
    let seconds = seconds(time);
    UNIX_EPOCH + Duration::from_secs(seconds - seconds % period.as_secs().max(1))
}

/// Returns the unexpired periods that have never had a partition, oldest first.
///
/// Nothing expires during a hold, so the messages that have waited at the broker need their partitions too.
pub(in crate::db) fn missing(
    record: &ConsumerRow,
    held_since: Option<SystemTime>,
    now: SystemTime,
    ahead: Duration,
) -> Vec<Range<SystemTime>> {
    let (Some(from), Some(period)) = (record.partitioned_from, record.partition_period) else {
        return Vec::new();
    };
    let as_of = held_since.map_or(now, |it| it.min(now));
    let expired = as_of.checked_sub(record.retention.processed.unwrap_or_default());
    let expired = expired.unwrap_or(from);
    let (period, second) = (period.max(Duration::from_secs(1)), Duration::from_secs(1));
    let mut start = period_start(expired, period).max(period_start(from, second));
    let (mut existing, mut missing) = (record.partition_ranges.iter().peekable(), Vec::new());
    while start <= now + ahead {
        if let Some(partition) = existing.next_if(|partition| partition.start <= start) {
            start = start.max(partition.end);
            continue;
        }
        let end = period_start(start, period) + period;
        let end = existing.peek().map_or(end, |next| end.min(next.start));
        if end > expired {
            missing.push(start..end);
        }
        start = end;
    }
    missing
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn missing_partitions_fill_the_gaps_within_the_retention() {
        let at = |seconds| UNIX_EPOCH + Duration::from_secs(seconds);
        let ranges = |all: &[(u64, u64)]| Vec::from_iter(all.iter().map(|it| at(it.0)..at(it.1)));
        // It is 100 seconds after 1970. A partition has 10 seconds, and the retention is 25.
        for (from, existing, expected) in [
            (0, &[][..], &[(70, 80), (80, 90), (90, 100), (100, 110)][..]),
            (95, &[], &[(95, 100), (100, 110)]),
            (110, &[], &[]),
            (0, &[(0, 84), (86, 104)], &[(84, 86), (104, 110)]),
            (0, &[(73, 200)], &[]),
        ] {
            let mut record = ConsumerRow {
                partitioned_from: Some(at(from)),
                partition_ranges: Periods::from_iter(ranges(existing)),
                partition_period: Some(Duration::from_secs(10)),
                ..ConsumerRow::default()
            };
            record.retention.processed = Some(Duration::from_secs(25));
            let found = missing(&record, None, at(100), Duration::from_secs(5));
            assert_eq!(found, ranges(expected), "{from}, {existing:?}");
        }
    }
}
