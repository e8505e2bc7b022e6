//! The in-memory broker's log of acks and nacks.

use inbox_core::adapter::Disposition;

/// An ack or nack in the log of a [`MemoryBroker`](crate::brokers::memory::MemoryBroker).
///
/// # Examples
///
/// ```
/// # use inbox_runtime::brokers::memory::MemoryBroker;
/// # fn example(broker: MemoryBroker) {
/// for entry in broker.settled() {
///     println!("{:?}: {:?}", entry.message_id, entry.disposition);
/// }
/// # }
/// ```
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Settled {
    /// The position of this entry in the broker's log, counting from 1.
    pub sequence: u64,
    /// The time at which the broker received the ack or nack.
    pub at: std::time::Instant,
    /// The name of the queue.
    pub queue: String,
    /// The message's [`Envelope::id`](inbox_core::Envelope::id), or `None` if it has no id or the delivery is unknown.
    pub message_id: Option<String>,
    /// The number of the published copy, counting from 1 across all queues, or 0 if the delivery is unknown.
    pub copy: u64,
    /// The number of this copy's delivery, counting from 1, or 0 if the delivery is unknown.
    pub delivery: u32,
    /// The requested disposition.
    pub disposition: Disposition,
    /// The result of the request.
    pub effect: Effect,
}

/// The result of an ack or nack on a [`MemoryBroker`](crate::brokers::memory::MemoryBroker).
///
/// # Examples
///
/// ```
/// # use inbox_runtime::brokers::memory::{Effect, MemoryBroker};
/// # fn example(broker: MemoryBroker) {
/// let lost = broker.settled().iter().filter(|entry| entry.effect == Effect::AckLost).count();
/// # }
/// ```
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum Effect {
    /// The disposition was applied.
    Done,
    /// The ack was lost because of an injected fault, and the message is redelivered.
    AckLost,
    /// The delivery was revoked, because the source was disconnected or the settle window expired.
    Gone,
    /// The nack exceeded the delivery limit, and the message was dropped.
    Dropped,
    /// The delivery was already settled. This is a bug in the caller.
    AlreadySettled,
    /// This assignment never issued the token. This is a bug in the caller.
    UnknownToken,
}
