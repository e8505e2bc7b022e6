//! The places in a message that can hold a value, such as its id or its creation time.

use std::borrow::Cow;
use std::fmt;

use super::no_identity;

/// A place in a message that holds a value, such as its id, type, key, tenant or creation time.
///
/// The constructors take static text. For a name from your configuration, write `Place::Header(name.into())`.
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
    Header(Cow<'static, str>),
    /// The string or integer at a JSON pointer (RFC 6901) into the [body](crate::Envelope::body).
    ///
    /// This also reads the tag of an enum with `#[serde(tag = "..")]`.
    Payload(Cow<'static, str>),
    /// The tag of an externally tagged enum at a JSON pointer, such as `Placed` in `{"Placed":{"id":17}}`.
    ///
    /// This is serde's default representation of an enum. The empty pointer refers to the whole body.
    Variant(Cow<'static, str>),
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
    /// The [identity that the broker gave the message](crate::Envelope::broker_id()), for producers that send no id.
    ///
    /// This recognizes redeliveries, also after a rewind. **A producer's retry, a resend, a mirrored copy and an SQS
    /// redrive each count as a new message.** It can only be an id or a part of one, and is hashed like a
    /// [`CloudEventId`](Self::CloudEventId) if it is too long.
    ///
    /// | Source | Identity |
    /// |---|---|
    /// | Kafka | `topic:partition:offset:timestamp`, with the record's timestamp in milliseconds |
    /// | NATS JetStream | `stream:sequence:timestamp`, with the time of storing in nanoseconds |
    /// | Redis Streams | `stream:entry-id` |
    /// | SQS | The `MessageId` |
    ///
    /// Two brokers can give different messages the same identity, so each needs its own id scope. A recreated Redis
    /// stream repeats identities if its producer chooses the entry ids.
    ///
    /// `build()` rejects it for RabbitMQ, webhooks and schedules, which have no such identity.
    BrokerId,
    /// The `time` attribute of a CloudEvent, in binary or structured mode. It can only be a creation time.
    CloudEventTime,
    /// The time in the UUIDv7 or ULID with which the message id ends. It can only be a creation time.
    ///
    /// The id may have a prefix that ends with a separator, such as `evt_`, a scope or a CloudEvents source.
    TimeInId,
}

impl Place {
    /// Creates a [`Place::Header`].
    #[must_use]
    pub const fn header(name: &'static str) -> Self {
        Self::Header(Cow::Borrowed(name))
    }

    /// Creates a [`Place::Payload`].
    #[must_use]
    pub const fn payload(pointer: &'static str) -> Self {
        Self::Payload(Cow::Borrowed(pointer))
    }

    /// Creates a [`Place::Variant`].
    #[must_use]
    pub const fn variant(pointer: &'static str) -> Self {
        Self::Variant(Cow::Borrowed(pointer))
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

/// Lets one place stand for a list of places.
impl From<Place> for Vec<Place> {
    fn from(place: Place) -> Self {
        vec![place]
    }
}

/// Formats the place as the attribute and the manifest write it: `header:message-id`.
impl fmt::Display for Place {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::IdProperty => f.write_str("property"),
            Self::TypeProperty => f.write_str("type"),
            Self::KeyProperty => f.write_str("key"),
            Self::CorrelationIdProperty => f.write_str("correlation_id"),
            Self::CloudEventId | Self::CloudEventTime => f.write_str("cloudevents"),
            Self::TimeInId => f.write_str("id"),
            Self::Header(name) => write!(f, "header:{name}"),
            Self::Payload(pointer) => write!(f, "payload:{pointer}"),
            Self::Variant(pointer) => write!(f, "variant:{pointer}"),
            Self::Parts(parts) => write!(
                f,
                "({})",
                Vec::from_iter(parts.iter().map(Self::to_string)).join("|")
            ),
            Self::PayloadHash => f.write_str("payload_hash"),
            Self::BrokerId => f.write_str("broker_id"),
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
        for name in [crate::outbox::CREATED_AT, "ce-time", "x-occurred-at"] {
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
