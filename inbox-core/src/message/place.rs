//! The places in a message that can hold a value, such as its id or its creation time.

use std::borrow::Cow;
use std::fmt;

/// A place in a message that holds a value, such as its id, type, key, tenant or creation time.
///
/// Methods that take a place also take its text, which is the same as in the attribute and in the manifest:
///
/// | Text | Place |
/// |---|---|
/// | `"header:NAME"` | [`Header`](Self::Header) |
/// | `"payload:/json/pointer"` | [`Payload`](Self::Payload) |
/// | `"variant:"`, `"variant:/json/pointer"` | [`Variant`](Self::Variant) |
/// | `"property"`, `"type"`, `"key"`, `"correlation_id"` | The broker's properties |
/// | `"cloudevents"` | [`CloudEventId`](Self::CloudEventId) |
/// | `"payload_hash"` | [`PayloadHash`](Self::PayloadHash) |
/// | `"broker_id"` | [`BrokerId`](Self::BrokerId) |
/// | `"(first\|second)"` | [`Parts`](Self::Parts) |
///
/// # Examples
///
/// ```
/// # use inbox_core::{Envelope, Place};
/// let envelope = Envelope::new(r#"{"order":17}"#).header("x-event", "placed");
/// let place = Place::from("(payload:/order|header:x-event)");
/// assert_eq!(place, Place::parts([Place::payload("/order"), Place::header("x-event")]));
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
    /// Text that describes no place. It holds no value, and `build()` reports it with the other configuration problems.
    Invalid(String),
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
    pub fn parts<P: Into<Self>>(parts: impl IntoIterator<Item = P>) -> Self {
        Self::Parts(parts.into_iter().map(Into::into).collect())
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

/// Reads a place as the attribute does. Any other text becomes [`Place::Invalid`].
impl<Text: AsRef<str>> From<Text> for Place {
    fn from(text: Text) -> Self {
        let text = text.as_ref();
        parse(text).unwrap_or_else(|| Self::Invalid(text.to_owned()))
    }
}

impl From<&Self> for Place {
    fn from(place: &Self) -> Self {
        place.clone()
    }
}

// The attribute has its own parser, because it cannot import this crate. `tests/macro/ui/pass/places.rs` compares
// the two.
fn parse(text: &str) -> Option<Place> {
    if let Some(inner) = text.strip_prefix('(').and_then(|it| it.strip_suffix(')')) {
        let mut depth = 0_usize;
        let parts = inner.split(|sign| {
            match sign {
                '(' => depth += 1,
                ')' => depth = depth.saturating_sub(1),
                _ => {}
            }
            sign == '|' && depth == 0
        });
        let parts = parts.map(|part| parse(part.trim()));
        return parts.collect::<Option<_>>().map(Place::Parts);
    }
    // Without their parentheses, further places would become the end of a pointer or a header name.
    let mut others = text.split('|').skip(1);
    parse_single(text).filter(|_| others.all(|other| parse_single(other.trim()).is_none()))
}

fn parse_single(text: &str) -> Option<Place> {
    let is_pointer = |text: &str| {
        let mut after_tildes = text.split('~').skip(1);
        (text.is_empty() || text.starts_with('/'))
            && !text.ends_with('/')
            && after_tildes.all(|rest| rest.starts_with(['0', '1']))
    };
    Some(match text.split_once(':') {
        Some(("header", name)) if !name.is_empty() && name.trim() == name => {
            Place::Header(name.to_owned().into())
        }
        Some(("payload", pointer)) if is_pointer(pointer) => {
            Place::Payload(pointer.to_owned().into())
        }
        Some(("variant", pointer)) if is_pointer(pointer) => {
            Place::Variant(pointer.to_owned().into())
        }
        _ => match text {
            "property" => Place::IdProperty,
            "type" => Place::TypeProperty,
            "key" => Place::KeyProperty,
            "correlation_id" => Place::CorrelationIdProperty,
            "cloudevents" => Place::CloudEventId,
            "payload_hash" => Place::PayloadHash,
            "broker_id" => Place::BrokerId,
            _ => return None,
        },
    })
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
            Self::Invalid(text) => f.write_str(text),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn text_that_the_attribute_rejects_is_invalid() {
        for text in [
            "",
            "/event_id",
            "event_id",
            "header:",
            "header: x-id",
            "payload:event_id",
            "payload:/event_id/",
            "payload:/a~b",
            "payload:/order|payload:/version",
            "(payload:/order|version)",
        ] {
            assert_eq!(Place::from(text), Place::Invalid(text.to_owned()));
        }
    }
}
