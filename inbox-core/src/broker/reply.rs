//! Deliveries that are requests: who waits for them, and what they are told.

use crate::message::Response;

/// Who is at the other end of a source. That decides who keeps a message that cannot be processed now.
///
/// | | `Broker` | `Sender` | `Client` |
/// |---|---|---|---|
/// | no id | dead letter | refused | refused |
/// | no handler, undecodable, rejected | dead letter | dead letter | refused |
/// | the handler fails | counted, tried again | counted, nacked; parked from the fourth attempt on | refused |
/// | the handler asks for a later try | tried again then | parked | nacked |
/// | an outage | waits | waits | waits while the client does |
/// | every message fails permanently | the circuit breaker opens | goes on | goes on |
/// | a copy is in work | waits | waits, or is nacked | refused |
/// | another payload under a known id | duplicate | duplicate | refused |
///
/// "Refused" is a nack with a [`Reply`] that says why. Nothing is written for it. A source whose peer waits can
/// [delay](crate::Capabilities::max_delay) without limit, and does not count nacks.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum Peer {
    /// It keeps a message until the ack, however long that takes.
    Broker,
    /// It waits to hear that its message is safe, and may send it again: a webhook.
    Sender,
    /// It waits for the handler's [`Response`] and decides by it. So nothing is kept to be run later.
    Client,
}

/// What a peer that waits is told besides the disposition; see [`Settle::reply`](crate::Settle::reply).
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub enum Reply {
    /// What the handler answered, now or the first time. The only reply that comes with an ack.
    Response(Response),
    /// The message has no id or no handler, or cannot be decoded. The text says which, and quotes nothing of the payload.
    Invalid(String),
    /// The handler [rejected](crate::HandlerError::reject) it.
    Rejected,
    /// Another payload was processed under its id.
    PayloadMismatch,
    /// A copy is in work.
    InProgress,
    /// The handler failed.
    Failed,
}
