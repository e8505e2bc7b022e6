//! Acking and nacking deliveries.

use std::time::Duration;

use async_trait::async_trait;

use crate::error::BoxError;

/// The half of an [`Assignment`](crate::adapter::Assignment) that acks and nacks its deliveries.
///
/// # Settling in batches
///
/// The inbox settles all deliveries of a transaction in one call, and several workers call concurrently. The adapter
/// chooses which requests to send to the broker, subject to these rules:
///
/// 1. **Settle a delivery only after its token was passed to a call.** A cumulative request may cover only deliveries
///    from this call or earlier ones. It must stop before the first delivery that is still in flight.
/// 2. **Accept any order.** The dispositions of a call are not sorted, and may have gaps.
/// 3. **Build and send each request atomically.** No other call may intervene between deciding which deliveries a
///    request covers and fixing its position on the wire. The inbox may also drop the future when its timeout
///    expires. Each delivery must then either have been sent or still count as unsettled.
/// 4. **Return one result per disposition,** in the same order. `Ok` means that the caller has nothing left to do. It
///    does not guarantee that the message will not be redelivered.
///
/// The built-in adapters work as follows:
///
/// - **AMQP 0-9-1** acks one delivery or, with `multiple`, all deliveries up to a tag. The adapter acks the consecutive
///   tags from the lowest unsettled one in a single frame, and the rest individually. Acking a tag twice would close
///   the channel.
/// - **Kafka** commits all records of a partition below an offset. The adapter tracks which records are done, and
///   commits up to the first one that is not. A record that follows an unfinished one returns `Ok` and is committed
///   later. A nacked record holds back the offset until it has been read again and is done.
/// - **SQS** settles up to ten receipt handles per request, each with its own result. The adapter retries entries that
///   failed because of a server error. A nack returns its actual result. An ack returns `Ok` and is sent together with
///   the acks of other calls.
/// - **JetStream and Redis** settle one message or a list of messages per request. The adapter sends them all together.
///   A nack returns its actual result. An ack returns `Ok` before the broker has confirmed it, unless the assignment
///   is stopping.
#[async_trait]
pub trait Settle: Send + Sync {
    /// Acks or nacks each delivery, and returns one result per delivery in the same order.
    ///
    /// See [Settling in batches](Self#settling-in-batches) for the rules. If the assignment has ended, the result is
    /// [`SettleError::Gone`] and the broker redelivers the message.
    async fn settle(
        &self,
        dispositions: Vec<(SettleToken, Disposition)>,
    ) -> Vec<Result<(), SettleError>>;

    /// Returns `true` if the assignment is known to have ended.
    ///
    /// The inbox then starts no more of its deliveries, because they cannot be settled and will be redelivered.
    fn is_gone(&self) -> bool {
        false
    }

    /// Returns `true` if this delivery is known to be revoked, even if its assignment is still active.
    ///
    /// For example, its partition moved to another member of the group. The inbox calls this before starting a
    /// delivery, and neither starts nor settles a revoked one.
    fn is_revoked(&self, token: &SettleToken) -> bool {
        let _ = token;
        self.is_gone()
    }
}

/// A token that settles one delivery. It cannot be cloned and [`Settle::settle`] consumes it, so it is used only once.
#[derive(Debug, PartialEq, Eq)]
pub struct SettleToken(u64);

impl SettleToken {
    /// Creates a token from the number that the adapter uses for the delivery.
    #[must_use]
    pub const fn new(number: u64) -> Self {
        Self(number)
    }

    /// Returns the number that the adapter uses for the delivery.
    #[must_use]
    pub const fn number(&self) -> u64 {
        self.0
    }
}

/// The way to settle a delivery: ack or nack.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum Disposition {
    /// Acknowledges the message, because it was processed, is a duplicate, or is stored in the database.
    Ack,
    /// Asks the broker to redeliver the message.
    Nack {
        /// The minimum time until the redelivery, or `None` to redeliver immediately. It never exceeds
        /// [`Capabilities::max_delay`](crate::adapter::Capabilities::max_delay).
        delay: Option<Duration>,
    },
}

/// The error returned when a delivery could not be settled.
///
/// This does not count against the message. The broker redelivers it, and it is skipped if it was already processed.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum SettleError {
    /// The assignment has ended, so the token is revoked.
    #[error("the assignment has ended; the broker will redeliver the message")]
    Gone,
    /// The broker rejected the request or was unreachable.
    #[error("the delivery was not settled")]
    Failed(#[source] BoxError),
}
