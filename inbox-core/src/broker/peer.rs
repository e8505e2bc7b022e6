//! The two kinds of peers from which a source receives messages.

/// The kind of peer that sends a source's messages. It determines who keeps a message that cannot be processed yet.
///
/// | situation | `Broker` | `Sender` |
/// |---|---|---|
/// | Its consumer is paused, or the inbox stops. | nacked | parked |
/// | The handler fails, or asks for a delay. | counted and retried | counted and parked |
/// | Every message fails permanently. | an enabled circuit breaker opens | processing continues |
/// | A copy is in flight. | waits | waits, or is nacked |
///
/// A source whose peer is a `Sender` does not count nacks.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum Peer {
    /// A broker, which keeps each message until it is acked.
    Broker,
    /// The sender of a webhook, which waits for confirmation that its message is durable and may send it again.
    Sender,
}
