//! The places in a message that can hold its id, its type, its creation time, its ordering key or its due time.

use std::fmt;
use std::time::Duration;

use super::no_identity;

/// The place from which a handler reads the message id.
///
/// The producer must set the id, and must use the same id each time it sends the message.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
#[non_exhaustive]
pub enum IdFrom {
    /// The id in the places of the source or its format, such as the broker's message id property.
    #[default]
    MessageId,
    /// The value of a header.
    Header(&'static str),
    /// The string or integer at a JSON pointer (RFC 6901) into the [body](crate::Envelope::body).
    Payload(&'static str),
    /// The `source` and `id` attributes of a CloudEvent, which are unique in combination (CloudEvents 1.0.2, section
    /// `id`). There is no fallback for other messages. See [`Place::CloudEventId`].
    CloudEvents,
}

/// Uses the attribute's syntax, such as `payload:/order_id`.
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

/// The place from which a handler reads a message's *creation time*, which must be the same in every copy.
///
/// The inbox uses the time to dead-letter messages that are too old to be checked for duplicates, and to choose the
/// partition of a claim. **A producer that sets a new time when it retries gets doubled effects**, because the copies
/// can count as different messages. Only [`Id`](Self::Id) rules that out.
///
/// [`Envelope::created_at`](crate::Envelope::created_at) lists the accepted time formats. `Display` uses the
/// attribute's syntax, such as `header:created-at`.
///
/// # Examples
///
/// ```
/// # use inbox_core::{CreatedAt, HandlerSpec};
/// let spec = HandlerSpec::new("billing", "charge").created_at(CreatedAt::Id);
/// ```
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum CreatedAt {
    /// The time in the UUIDv7 or ULID with which the message id ends.
    ///
    /// The id may have a prefix that ends with a separator, such as `evt_`, a scope or a CloudEvents source.
    Id,
    /// The `time` attribute of a CloudEvent, in binary or structured mode.
    CloudEvents,
    /// The value of a header that the producer sets. The outbox sets [`CREATED_AT`](crate::CREATED_AT).
    Header(&'static str),
    /// The string or integer at a JSON pointer (RFC 6901) into the [body](crate::Envelope::body).
    Payload(&'static str),
}

impl CreatedAt {
    /// How far a creation time may be ahead of the local clock: one hour.
    pub const MAX_AHEAD: Duration = Duration::from_hours(1);
}

impl fmt::Display for CreatedAt {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Id => f.write_str("id"),
            Self::CloudEvents => f.write_str("cloudevents"),
            Self::Header(name) => write!(f, "header:{name}"),
            Self::Payload(pointer) => write!(f, "payload:{pointer}"),
        }
    }
}

/// The place from which a handler reads the ordering key. Messages with the same key run sequentially on one worker.
///
/// If the key is missing, or is neither a string nor an integer, an inline handler processes the message without
/// ordering. A stored handler dead-letters it.
///
/// `Display` uses the attribute's syntax, such as `payload:/customer`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum OrderBy {
    /// The broker's [key](crate::Envelope::key), such as a partition key, message group or routing key.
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

/// The header or payload field that holds a stored message's *due time*, the earliest time at which it may run.
///
/// [`Envelope::not_before`](crate::Envelope::not_before) lists the accepted time formats. `Display` uses the
/// attribute's syntax, such as `header:x-not-before`.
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

/// A place in a message that holds its id, its type, its key or its tenant.
///
/// # Examples
///
/// ```
/// # use inbox_core::{Envelope, Place};
/// let envelope = Envelope::new(r#"{"order":17}"#).header("x-event", "placed");
/// let place = Place::parts([Place::payload("/order"), Place::header("x-event")]);
/// assert_eq!(envelope.text_in(&place).as_deref(), Some("17|placed"));
/// ```
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub enum Place {
    /// The broker's message id property, which the producer sets, such as AMQP's `message-id`.
    IdProperty,
    /// The broker's message type property, or else the `type` attribute of a CloudEvent.
    TypeProperty,
    /// The broker's [key](crate::Envelope::key), such as a routing key, partition key or message group.
    KeyProperty,
    /// The broker's correlation id property.
    CorrelationIdProperty,
    /// The CloudEvents attributes `source` and `id`, in binary or structured mode. Both must be present.
    ///
    /// They are joined as `8:/shop-eu:1`, where 8 is the length of `source` in bytes. If the result is too long for a
    /// [`MessageId`](crate::MessageId), the id is `sha256:` followed by its hash in hexadecimal.
    CloudEventId,
    /// A header set by the producer.
    Header(String),
    /// The string or integer at a JSON pointer (RFC 6901) into the [body](crate::Envelope::body).
    ///
    /// This also reads the tag of an enum with `#[serde(tag = "..")]`.
    Payload(String),
    /// The tag of an externally tagged enum at a JSON pointer, such as `Placed` in `{"Placed":{"id":17}}`.
    ///
    /// This is serde's default representation of an enum. The empty pointer refers to the whole body.
    Variant(String),
    /// Several places together, all of which must be present and not blank.
    ///
    /// Their values are joined with `|`. A `|` or `\` within a value is escaped with `\`. An id that is too long is
    /// hashed like a [`CloudEventId`](Self::CloudEventId).
    Parts(Vec<Self>),
    /// The SHA-256 hash of the payload, as `sha256:` followed by the hash in hexadecimal.
    ///
    /// This is for webhooks whose signature covers only the body, and whose body has no id. **Two different messages
    /// with equal payloads count as one**, and a retry whose payload differs counts as a new message.
    PayloadHash,
}

impl Place {
    /// Creates a [`Place::Header`].
    #[must_use]
    pub fn header(name: impl Into<String>) -> Self {
        Self::Header(name.into())
    }

    /// Creates a [`Place::Payload`].
    #[must_use]
    pub fn payload(pointer: impl Into<String>) -> Self {
        Self::Payload(pointer.into())
    }

    /// Creates a [`Place::Variant`].
    #[must_use]
    pub fn variant(pointer: impl Into<String>) -> Self {
        Self::Variant(pointer.into())
    }

    /// Creates a [`Place::Parts`].
    #[must_use]
    pub fn parts(parts: impl IntoIterator<Item = Self>) -> Self {
        Self::Parts(parts.into_iter().collect())
    }

    /// Returns this place followed by all of its parts, at any depth.
    #[must_use]
    pub fn flatten(&self) -> Vec<&Self> {
        let mut all = vec![self];
        if let Self::Parts(parts) = self {
            all.extend(parts.iter().flat_map(Self::flatten));
        }
        all
    }
}

/// Formats the place as the manifest shows it: `header:message-id`.
impl fmt::Display for Place {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::IdProperty => f.write_str("property"),
            Self::TypeProperty => f.write_str("type"),
            Self::KeyProperty => f.write_str("key"),
            Self::CorrelationIdProperty => f.write_str("correlation_id"),
            Self::CloudEventId => f.write_str("cloudevents"),
            Self::Header(name) => write!(f, "header:{name}"),
            Self::Payload(pointer) => write!(f, "payload:{pointer}"),
            Self::Variant(pointer) => write!(f, "variant:{pointer}"),
            Self::Parts(parts) => write!(
                f,
                "({})",
                Vec::from_iter(parts.iter().map(Self::to_string)).join("|")
            ),
            Self::PayloadHash => f.write_str("payload_hash"),
        }
    }
}

/// Returns the reason why a header or property with this name cannot identify a message, or `None` if it can.
///
/// Brokers and proxies set many such values again for each delivery, attempt or copy.
#[must_use]
pub fn broker_side_identifier(name: &str) -> Option<&'static str> {
    no_identity::why(name)
}

/// Returns the reason why a header with this name cannot hold a message's creation time, or `None` if it can.
#[must_use]
pub fn broker_side_time(header: &str) -> Option<&'static str> {
    no_identity::why_no_time(header)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn broker_timestamps_are_known_in_any_spelling() {
        for name in [
            "SentTimestamp",
            "timestamp_in_ms",
            "Nats-Time-Stamp",
            "Date",
        ] {
            assert!(broker_side_time(name).is_some(), "{name}");
        }
        for name in [crate::CREATED_AT, "ce-time", "x-occurred-at"] {
            assert!(broker_side_time(name).is_none(), "{name}");
        }
    }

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
