//! The number of messages that wait at a broker.

/// A broker's count of waiting messages, returned by [`Source::queue_depth`](crate::adapter::Source::queue_depth).
///
/// A count covers the whole queue or consumer group, not one process's share. It excludes delayed messages.
///
/// # Examples
///
/// ```
/// # use inbox_core::adapter::QueueDepth;
/// # let ready = Some(12);
/// let depth = ready.map_or(QueueDepth::Unknown, QueueDepth::Ready);
/// ```
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum QueueDepth {
    /// The number of messages that are ready for delivery. The inbox adds the unsettled deliveries of its processes.
    Ready(u64),
    /// The number of messages that are ready or in flight, such as a Kafka group's lag.
    Unacknowledged(u64),
    /// Messages may be waiting, but the broker does not report how many.
    Unknown,
    /// The source has no queue, like a webhook. The inbox does not ask again.
    NoQueue,
}
