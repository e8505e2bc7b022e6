//! A broker that keeps acknowledged messages, and whose readers can be moved.

use std::ops::Range;

use async_trait::async_trait;

use super::source_error::SourceError;
use crate::message::Envelope;

/// The positions and the history of a source that reads a log, as returned by
/// [`Source::log`](crate::adapter::Source::log).
///
/// The inbox records the positions. If they no longer fit its claims, as after a restore or a reset, it keeps the source
/// closed. An *offset* is any number that grows with each message of a partition.
///
/// Leave out whatever the broker denies or does not have, because a missing fact never closes a source. Return an error
/// only if asking again can help. The source then stays closed until it does.
///
/// # Examples
///
/// ```
/// # async fn example(log: &dyn inbox_core::adapter::Log) -> Result<(), inbox_core::adapter::SourceError> {
/// for position in log.positions().await? {
///     println!("{} continues at {}", position.partition, position.next);
/// }
/// # Ok(()) }
/// ```
#[async_trait]
pub trait Log: Send + Sync {
    /// Returns where the source would continue in each partition. This must not create a position.
    ///
    /// The inbox calls this method before each [`open`](crate::adapter::Source::open), and every 15 seconds after it.
    ///
    /// # Errors
    ///
    /// Returns an error if the broker is unreachable.
    async fn positions(&self) -> Result<Vec<LogPosition>, SourceError>;

    /// Reads some messages from each partition's range of offsets, without delivering them. The last ones are best.
    ///
    /// Returns a list of at most `limit` messages for each range, in the order of the ranges.
    ///
    /// # Errors
    ///
    /// Returns an error if the broker is unreachable.
    async fn sample(
        &self,
        ranges: &[(String, Range<u128>)],
        limit: usize,
    ) -> Result<Vec<Vec<Envelope>>, SourceError>;

    /// Returns an instruction for operators that makes `offset` the next one of a partition.
    fn how_to_move(&self, partition: &str, offset: u128) -> String;
}

/// Where a source stands in one partition of a [`Log`].
///
/// # Examples
///
/// ```
/// let position = inbox_core::adapter::LogPosition::new("orders/0", 12, 20);
/// ```
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct LogPosition {
    /// Names the partition, without its reader or an address. The inbox stores this name, so it must keep its wording.
    pub partition: String,
    /// The offset below which every message is acknowledged or skipped.
    pub next: u128,
    /// One past the highest offset that the partition has had.
    pub end: u128,
}

impl LogPosition {
    /// Creates a position from its values.
    #[must_use]
    pub fn new(partition: impl Into<String>, next: u128, end: u128) -> Self {
        Self {
            partition: partition.into(),
            next,
            end,
        }
    }
}
