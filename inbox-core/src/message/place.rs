//! The places in a message that can hold its id, its ordering key or the time at which it is due.

use std::fmt;

use super::no_identity;

/// Where the id of a message comes from. It must be set by the producer and be the same each time the
/// message is sent.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
#[non_exhaustive]
pub enum IdFrom {
    /// The message id as the source finds it.
    #[default]
    MessageId,
    /// The value of a header.
    Header(&'static str),
    /// The string or integer at a JSON pointer (RFC 6901) into the [body](crate::Envelope::body).
    Payload(&'static str),
    /// `source` and `id` of a CloudEvent, which are unique together (CloudEvents 1.0.2, section `id`),
    /// and nothing else. See [`IdSource::CloudEvents`].
    CloudEvents,
}

/// As the attribute writes it: `payload:/order_id`.
impl fmt::Display for IdFrom {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::MessageId => f.write_str("message_id"),
            Self::Header(name) => write!(f, "header:{name}"),
            Self::Payload(pointer) => write!(f, "payload:{pointer}"),
            Self::CloudEvents => f.write_str("cloudevents"),
        }
    }
}

/// Where the ordering key comes from. Messages with the same ordering key go to one worker, one after another.
///
/// A message without the value, or whose value is neither text nor an integer, is not ordered for an inline handler,
/// and a dead letter for a stored one.
///
/// `Display` writes it as the attribute does: `payload:/customer`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum OrderBy {
    /// [`Envelope::key`](crate::Envelope::key): what the broker itself calls the key, the group or the routing key.
    Key,
    /// The value of a header.
    Header(&'static str),
    /// The string or integer at a JSON pointer (RFC 6901) into the [body](crate::Envelope::body).
    Payload(&'static str),
}

impl fmt::Display for OrderBy {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Key => f.write_str("key"),
            Self::Header(name) => write!(f, "header:{name}"),
            Self::Payload(pointer) => write!(f, "payload:{pointer}"),
        }
    }
}

/// Where a message says when it is due; [`Envelope::not_before`](crate::Envelope::not_before) lists the forms of a time.
///
/// `Display` writes it as the attribute does: `header:x-not-before`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum NotBefore {
    /// The value of a header.
    Header(&'static str),
    /// The string or integer at a JSON pointer (RFC 6901) into the [body](crate::Envelope::body).
    Payload(&'static str),
}

impl fmt::Display for NotBefore {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Header(name) => write!(f, "header:{name}"),
            Self::Payload(pointer) => write!(f, "payload:{pointer}"),
        }
    }
}

/// Where a source looks for the id of a message, in its order.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub enum IdSource {
    /// The broker's own property for it, set by the producer (AMQP `message-id`).
    Property,
    /// The CloudEvents attributes `source` and `id`, in binary or structured mode; one without the other is no id.
    ///
    /// They are joined as `8:/shop-eu:1`, with the bytes of `source` counted in front. Where that is too long for a
    /// [`MessageId`](crate::MessageId), the id is `sha256:` and its hash in hexadecimal.
    CloudEvents,
    /// A header set by the producer.
    Header(String),
}

/// Formats the place as the manifest shows it: `header:message-id`.
impl fmt::Display for IdSource {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Property => f.write_str("property"),
            Self::CloudEvents => f.write_str("cloudevents"),
            Self::Header(name) => write!(f, "header:{name}"),
        }
    }
}

/// Why a header or property of this name cannot identify a message, if it cannot: brokers and proxies set it
/// anew for each delivery, attempt or copy.
#[must_use]
pub fn broker_side_identifier(name: &str) -> Option<&'static str> {
    no_identity::why(name)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn broker_side_names_are_known_in_any_spelling() {
        for name in [
            "delivery_tag",
            "x-delivery-count",
            "x-death",
            "Redelivered",
            "offset",
            "X-Request-Id",
            "traceparent",
            "X-B3-TraceId",
            "x-retry-count",
        ] {
            assert!(broker_side_identifier(name).is_some(), "{name}");
        }
        for name in ["x-event-id", "message-id", "webhook-id", "Nats-Msg-Id"] {
            assert!(broker_side_identifier(name).is_none(), "{name}");
        }
    }
}
