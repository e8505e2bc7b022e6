//! Deliveries whose sender waits for a reply, such as HTTP requests.

use crate::message::Response;

/// The kind of peer that sends a source's messages. It determines who keeps a message that cannot be processed yet.
///
/// | situation | `Broker` | `Sender` | `Client` |
/// |---|---|---|---|
/// | The message has no id. | dead letter | error reply | error reply |
/// | It has no handler, cannot be decoded or is rejected. | dead letter | dead letter | error reply |
/// | The handler fails. | counted and retried | counted and nacked; parked from the fourth attempt | error reply |
/// | The handler asks for a delay. | retried after the delay | parked | nacked |
/// | There is an outage. | waits | waits | waits as long as the client does |
/// | Every message fails permanently. | an enabled circuit breaker opens | processing continues | processing continues |
/// | A copy is in flight. | waits | waits, or is nacked | error reply |
/// | A known id arrives with a different payload. | duplicate | duplicate | error reply |
///
/// An error reply is a nack with a [`Reply`] that gives the reason. Nothing is written to the database for it.
///
/// A source whose peer is a `Sender` or `Client` supports an unlimited [delay](crate::adapter::Capabilities::max_delay)
/// and does not count nacks.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum Peer {
    /// A broker, which keeps each message until it is acked.
    Broker,
    /// The sender of a webhook, which waits for confirmation that its message is durable and may send it again.
    Sender,
    /// An API client, which waits for the handler's [`Response`] and acts on it. Its requests are never retried in the
    /// background.
    ///
    /// The envelope's [`key`](crate::Envelope::key) holds the request's target, such as its method and path. A request
    /// with a known id and another key is treated like one with another payload.
    Client,
}

/// The reply that a waiting peer receives with the ack or nack. See [`Settle::reply`](crate::adapter::Settle::reply).
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub enum Reply {
    /// The handler's response, or the stored response if this is a duplicate. This is the only reply sent with an ack.
    Response(Response),
    /// The message has no id or no handler, or cannot be decoded. The text gives the reason without quoting the
    /// payload.
    Invalid(String),
    /// The handler [rejected](crate::HandlerError::reject) the message.
    Rejected,
    /// A message with the same id and a different payload or key was already processed.
    PayloadMismatch,
    /// A copy of the message is in flight.
    InProgress,
    /// The handler failed.
    Failed,
}
