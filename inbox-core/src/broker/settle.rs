//! Telling the broker what became of its deliveries.

use std::time::Duration;

use async_trait::async_trait;

use super::reply::Reply;
use crate::error::BoxError;

/// Settles the deliveries of one assignment.
///
/// # Many at once
///
/// The runtime settles in one call whatever one transaction made durable, and several workers call at the same time. How
/// that goes over the wire is the adapter's choice, within these rules:
///
/// 1. **Nothing is settled whose token is not in a call.** A request that reaches further than its own message goes only as
///    far as everything before is settled too, by this call or an earlier one. What is still in flight ends it.
/// 2. **The order in which work ends is any order.** The dispositions of a call are neither sorted nor without gaps.
/// 3. **Deciding and sending are one step.** Nothing of another call may come between the moment at which the adapter
///    decides what a request covers and the moment at which its place on the wire is fixed. The runtime may also drop the
///    future at its time limit: a delivery that was decided about must then have been sent, or count as unsettled.
/// 4. **Each disposition has an answer of its own**, in the order of the call. `Ok` says that nothing is left for the caller to
///    do. It does not promise that the message never comes again.
///
/// | broker | a request settles | so the adapter |
/// |---|---|---|
/// | AMQP 0-9-1 | one delivery, or (`multiple`) all up to a delivery tag of the channel | acks the run from the lowest unsettled tag on in one frame, the rest one by one; a tag that is settled already would close the channel |
/// | Kafka | all records of a partition below an offset | keeps, for each partition, which records are done, and commits behind the longest run from the last commit on. A record behind one that is in flight is answered `Ok` and goes out when the run reaches it; a nack ends the run until the record was read again and is done |
/// | SQS | up to ten receipt handles, each with its own result | sends tens, and tries again what failed for the server's reasons. A nack is answered by its own result. An ack is answered `Ok` and goes out with those of other calls |
/// | JetStream, Redis | one message each, or a list of them | sends them in one go |
#[async_trait]
pub trait Settle: Send + Sync {
    /// Settles each delivery by its disposition and answers each, in order; see [many at once](Self#many-at-once).
    ///
    /// An assignment that is gone answers [`SettleError::Gone`]: the broker delivers the message again.
    async fn settle(
        &self,
        dispositions: Vec<(SettleToken, Disposition)>,
    ) -> Vec<Result<(), SettleError>>;

    /// Notes what a [`Peer`](crate::Peer) that waits is to be told. It goes out with the delivery's disposition, which
    /// follows, and not before. Of several, any will do. Never called for a broker.
    fn reply(&self, token: &SettleToken, reply: Reply) {
        let _ = (token, reply);
    }

    /// Whether the assignment is known to be gone: what it delivered is not worth starting any more, because
    /// it can no longer be settled and comes again.
    fn is_gone(&self) -> bool {
        false
    }

    /// Whether this delivery is known to be revoked, although its assignment lives on: a partition of it went to another
    /// member of the group, or its [client](crate::Peer::Client) waits no longer.
    ///
    /// Asked before the delivery is started. On `true` the runtime neither starts nor settles it.
    fn is_revoked(&self, token: &SettleToken) -> bool {
        let _ = token;
        self.is_gone()
    }
}

/// The right to settle one delivery once. Cannot be copied; [`Settle::settle`] consumes it.
#[derive(Debug, PartialEq, Eq)]
pub struct SettleToken(u64);

impl SettleToken {
    /// A token with the adapter's own number of the delivery.
    #[must_use]
    pub const fn new(number: u64) -> Self {
        Self(number)
    }

    /// The adapter's number.
    #[must_use]
    pub const fn number(&self) -> u64 {
        self.0
    }
}

/// What becomes of a delivery.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum Disposition {
    /// The message is finished: processed, known, or kept as a dead letter.
    Ack,
    /// The broker shall deliver it again, no earlier than after `delay` where it can delay.
    Nack {
        /// At most [`Capabilities::max_delay`](crate::Capabilities::max_delay); `None`: at once.
        delay: Option<Duration>,
    },
}

/// Why a delivery was not settled. Never an error of its message: it comes again and is then a duplicate.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum SettleError {
    /// The assignment ended before; the token is revoked.
    #[error("the assignment is gone; the broker delivers the message again")]
    Gone,
    /// The broker refused or could not be asked.
    #[error("the delivery was not settled")]
    Failed(#[source] BoxError),
}
