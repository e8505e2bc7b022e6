//! The partitions of a consumer's claims.
//!
//! One rule places a claim: in a partition if its message was created at or after the consumer's `partitioned_from`,
//! and otherwise in the unpartitioned table. Each message therefore has one place, in which all its copies meet.

use std::future::ready;
use std::ops::Range;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use super::consumers::ConsumerRow;
use super::dialect::Dialect;
use super::time::seconds;

/// A table with one consumer's claims for one period. Returned by [`Admin::partitions`](crate::Admin::partitions).
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Partition {
    /// The consumer that owns the claims.
    pub consumer: String,
    /// The table's name, without its schema.
    pub name: String,
    /// The earliest creation time that belongs to the partition.
    pub start: SystemTime,
    /// The first creation time that no longer belongs to it.
    pub end: SystemTime,
    /// The database's estimate of the number of claims.
    pub rows: u64,
    /// The size in bytes, including the index.
    pub bytes: u64,
    /// When the purge may drop the partition, or `None` if the consumer has no recorded retention.
    pub expires_at: Option<SystemTime>,
    /// Whether the partition accepts claims. This is `false` once the purge has begun to drop it.
    pub is_attached: bool,
}

/// Manages partitions. The defaults are for a database that has none.
///
/// The methods that change partitions run their own transactions. If one fails or is canceled, the connection must be
/// closed, and the next call continues the work.
pub(crate) trait Partitioning: Dialect {
    /// Returns `true` if the server can drop a partition without blocking claims.
    fn supports_partitions(_statements: &Self::Statements) -> bool {
        false
    }

    /// Returns `true` if an insert failed because no partition covers its row.
    fn is_missing_partition(_error: &sqlx::Error) -> bool {
        false
    }

    /// Returns `true` if the connection's role may create and drop partitions.
    fn may_change_partitions(
        _conn: &mut Self::Connection,
        _statements: &Self::Statements,
    ) -> impl Future<Output = sqlx::Result<bool>> + Send {
        ready(Ok(false))
    }

    /// Returns the partitions of all consumers, sorted by consumer and time.
    fn partitions(
        _conn: &mut Self::Connection,
        _statements: &Self::Statements,
    ) -> impl Future<Output = sqlx::Result<Vec<Partition>>> + Send {
        ready(Ok(Vec::new()))
    }

    /// Creates some of the [`missing`] partitions, and returns how many. Call it until it returns zero.
    fn create_partitions(
        _conn: &mut Self::Connection,
        _statements: &Self::Statements,
        _consumer: &str,
        _ahead: Duration,
    ) -> impl Future<Output = sqlx::Result<u64>> + Send {
        ready(Ok(0))
    }

    /// Indexes the ids in the partitions that a consumer has moved past, so that new claims do not pay for searches.
    fn index_partitions(
        _conn: &mut Self::Connection,
        _statements: &Self::Statements,
        _consumer: &str,
    ) -> impl Future<Output = sqlx::Result<()>> + Send {
        ready(Ok(()))
    }

    /// Drops the oldest partition if it is below the watermark, and returns its estimated number of rows. Call it
    /// until it returns `None`.
    fn drop_partition(
        _conn: &mut Self::Connection,
        _statements: &Self::Statements,
        _consumer: &str,
    ) -> impl Future<Output = sqlx::Result<Option<u64>>> + Send {
        ready(Ok(None))
    }
}

/// Rounds a time down to a multiple of `period`.
pub(crate) fn period_start(time: SystemTime, period: Duration) -> SystemTime {
    let seconds = seconds(time);
    UNIX_EPOCH + Duration::from_secs(seconds - seconds % period.as_secs().max(1))
}

/// Returns the periods that need a partition, oldest first. `existing` is sorted, and may have had another period.
///
/// None ends at or below the watermark. An empty partition there would make every old copy look new.
pub(super) fn missing(
    record: &ConsumerRow,
    existing: &[Range<SystemTime>],
    now: SystemTime,
    ahead: Duration,
) -> Vec<Range<SystemTime>> {
    let (Some(from), Some(period)) = (record.partitioned_from, record.partition_period) else {
        return Vec::new();
    };
    let expired = now.checked_sub(record.retention.processed.unwrap_or_default());
    let expired = expired.max(record.watermark).unwrap_or(from);
    let (period, second) = (period.max(Duration::from_secs(1)), Duration::from_secs(1));
    let mut start = period_start(expired, period).max(period_start(from, second));
    let (mut existing, mut missing) = (existing.iter().peekable(), Vec::new());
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
    fn missing_partitions_fill_the_gaps_above_the_watermark() {
        let at = |seconds| UNIX_EPOCH + Duration::from_secs(seconds);
        let ranges = |all: &[(u64, u64)]| Vec::from_iter(all.iter().map(|it| at(it.0)..at(it.1)));
        // It is 100 seconds after 1970. A partition has 10 seconds, and the retention is 25.
        for (from, watermark, existing, expected) in [
            (
                0,
                0,
                &[][..],
                &[(70, 80), (80, 90), (90, 100), (100, 110)][..],
            ),
            (0, 90, &[], &[(90, 100), (100, 110)]),
            (95, 0, &[], &[(95, 100), (100, 110)]),
            (110, 0, &[], &[]),
            (0, 0, &[(0, 84), (86, 104)], &[(84, 86), (104, 110)]),
            (0, 88, &[(86, 200)], &[]),
        ] {
            let mut record = ConsumerRow {
                partitioned_from: Some(at(from)),
                watermark: Some(at(watermark)),
                partition_period: Some(Duration::from_secs(10)),
                ..ConsumerRow::default()
            };
            record.retention.processed = Some(Duration::from_secs(25));
            let found = missing(&record, &ranges(existing), at(100), Duration::from_secs(5));
            assert_eq!(found, ranges(expected), "{from}, {watermark}, {existing:?}");
        }
    }
}
