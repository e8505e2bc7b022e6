//! The pull loop for brokers that lease messages on request: NATS JetStream, Redis Streams and SQS.
//!
//! An adapter implements [`PullBroker`] and calls [`open`]. The loop fetches up to the prefetch, extends the leases of
//! unsettled messages, and settles each message once. When it stops, it nacks the messages that the inbox has not
//! received yet, and waits until the broker has confirmed its acks.

mod acks;
mod assignment;
mod state;
#[cfg(test)]
mod tests;

use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use inbox_core::adapter::{Delivery, SettleError};

#[cfg(feature = "sqs")]
pub(super) use acks::AckPermit;
pub(super) use assignment::open;
pub(super) use state::PullState;

/// Sizes are unknown until messages arrive, so this is how far one fetch can exceed the limit on unsettled bytes.
pub(super) const MAX_BATCH: usize = 128;

/// Fetched messages, in delivery order.
pub(super) type Fetched<H> = Vec<(H, Delivery)>;

/// One result for each handle of a call, in the same order.
pub(super) type SettleResults = Vec<Result<(), SettleError>>;

/// The requests that the pull loop sends to a broker.
#[async_trait]
pub(super) trait PullBroker: Send + Sync + 'static {
    /// Identifies a delivery to the broker: an ack subject, an entry id or a receipt.
    type Handle: Clone + Send + Sync;

    /// Waits for up to `limit` messages, and may return none. An error ends the assignment.
    ///
    /// The loop never drops this future. If the broker can cancel a request, return early on [`PullState::stopped`].
    async fn fetch(&self, limit: usize) -> Result<Fetched<Self::Handle>, String>;

    /// Returns how many messages may still arrive for fetches that have returned. The loop fetches them even if it is
    /// full, so that their leases are extended.
    fn outstanding(&self) -> usize {
        0
    }

    /// Starts to acknowledge messages, and returns without waiting for the broker.
    ///
    /// Until the broker responds, the acks must hold a permit of [`PullState::unconfirmed`]. Failures must be logged.
    async fn ack(self: Arc<Self>, handles: Vec<Self::Handle>);

    /// Asks the broker to redeliver each message after its delay.
    async fn nack(&self, handles: Vec<(Self::Handle, Duration)>) -> SettleResults;

    /// Restarts the leases of messages. Nacks wait for this call, so it must not block for long.
    ///
    /// The loop also calls it when no lease is due, so that it can serve as a keepalive.
    async fn extend(&self, handles: Vec<Self::Handle>);

    /// Runs the broker-specific part of a graceful stop. It must still be possible to settle messages afterward.
    async fn stop(&self) {}

    /// Lets the next reader begin, after a graceful stop has left nothing to settle. It may be called more than once.
    async fn leave(&self) {}

    /// Returns `true` if the client already knows that its connection is closed.
    fn is_disconnected(&self) -> bool {
        false
    }
}

/// Tunes the pull loop for a broker.
pub(super) struct PullOptions {
    /// The length of a lease, or `None` to never extend one.
    pub(super) lease: Option<Duration>,
    /// The maximum number of messages in one fetch.
    pub(super) max_batch: usize,
    /// A fetch for fewer messages than this waits for `linger`. Must be at least 1.
    pub(super) min_batch: usize,
    /// How long after the last message a small fetch waits for more room in the prefetch.
    pub(super) linger: Duration,
    /// The maximum number of concurrent fetches while the broker has a backlog. An idle queue gets one.
    pub(super) max_fetches: usize,
    /// How long a fetch can stay open after a stop, if the broker cannot cancel it.
    pub(super) long_poll: Duration,
}

impl Default for PullOptions {
    /// Runs one fetch at a time.
    fn default() -> Self {
        Self {
            lease: None,
            max_batch: MAX_BATCH,
            min_batch: 1,
            linger: Duration::ZERO,
            max_fetches: 1,
            long_poll: Duration::ZERO,
        }
    }
}
