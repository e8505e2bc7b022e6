//! A message received from a source.

use super::settle::SettleToken;
use crate::message::Envelope;

/// One delivery of a message: its envelope, the token that settles it, and the broker's redelivery information.
#[derive(Debug)]
#[non_exhaustive]
pub struct Delivery {
    /// The message.
    pub envelope: Envelope,
    /// The token that settles this delivery.
    pub token: SettleToken,
    /// Whether the broker may have delivered this message before.
    ///
    /// An adapter must set this for every message that returns after a nack or a lost assignment, unless it reports
    /// [`earlier_deliveries`](Self::earlier_deliveries). If the broker cannot tell, set it for every delivery, which
    /// is slower.
    ///
    /// Deduplication does not depend on it, but retries do, because the inbox looks up earlier failures only for a
    /// redelivery. Without the mark, a message that was nacked for a retry runs as its first attempt again, a message
    /// that crashes the process is never dead-lettered, and a copy of a parked message runs too early.
    pub redelivered: bool,
    /// The number of earlier deliveries, if the broker counts them. It is never compared with `max_attempts`, because
    /// it also increases when a connection drops.
    pub earlier_deliveries: Option<u32>,
}

impl Delivery {
    /// Creates a first delivery.
    #[must_use]
    pub const fn new(envelope: Envelope, token: SettleToken) -> Self {
        Self {
            envelope,
            token,
            redelivered: false,
            earlier_deliveries: None,
        }
    }

    /// Sets whether the broker marked this delivery as a redelivery. Defaults to `false`.
    #[must_use]
    pub const fn redelivered(mut self, redelivered: bool) -> Self {
        self.redelivered = redelivered;
        self
    }

    /// Sets the number of earlier deliveries that the broker reported. Defaults to `None`.
    #[must_use]
    pub const fn earlier_deliveries(mut self, count: Option<u32>) -> Self {
        self.earlier_deliveries = count;
        self
    }
}
