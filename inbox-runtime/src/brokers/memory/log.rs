//! The entries of the in-memory broker's log of settles.

use inbox_core::Disposition;

/// One settle, as the log of a [`MemoryBroker`](crate::brokers::MemoryBroker) keeps it.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Settled {
    /// Its place among all settles of the broker, from 1.
    pub sequence: u64,
    /// When the broker received it.
    pub at: std::time::Instant,
    /// The queue.
    pub queue: String,
    /// [`Envelope::id`](inbox_core::Envelope::id) of the message; `None` also where the delivery is no longer known.
    pub message_id: Option<String>,
    /// Which published copy, numbered over the whole broker from 1; 0 where it is no longer known.
    pub copy: u64,
    /// Which delivery of this copy, from 1; 0 where it is no longer known.
    pub delivery: u32,
    /// The requested disposition.
    pub disposition: Disposition,
    /// Its result.
    pub effect: Effect,
}

/// The result of a settle.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum Effect {
    /// The disposition was applied.
    Done,
    /// The ack was lost as requested; the message comes again.
    AckLost,
    /// The delivery had been taken away before: the assignment was lost or the time was over.
    Gone,
    /// The nack used up the limit of deliveries; the message was dropped.
    Dropped,
    /// The delivery was settled before: a bug in the caller.
    AlreadySettled,
    /// This assignment never issued the token: a bug in the caller.
    UnknownToken,
}
