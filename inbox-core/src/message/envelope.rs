//! A message as its producer sent it.

use std::fmt;
use std::time::SystemTime;

use bytes::Bytes;

use super::headers::Headers;

/// A message as its producer sent it: its id, type, headers and raw payload.
///
/// An adapter copies these fields from the delivery without changing them. Every field except the payload may be
/// missing. A handler can take an `Envelope` as an extractor. It then gets a clone, which shares the payload's memory.
///
/// The `Debug` output omits the payload, the key and header values, which may contain personal data or credentials.
///
/// # Examples
///
/// ```
/// # use inbox_core::*;
/// let envelope = Envelope::json(&serde_json::json!({ "cents": 4200 }))?
///     .id("order-17")
///     .message_type("OrderPlaced")
///     .header("x-tenant", "acme");
/// assert_eq!(envelope.id.as_deref(), Some("order-17"));
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[derive(Clone, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Envelope {
    /// The broker's message id property, such as AMQP's `message-id`. It has not been validated.
    pub id: Option<String>,
    /// The identity of this stored copy in its broker, which [`Place::BrokerId`](crate::Place::BrokerId) reads.
    ///
    /// It never comes from a header, is not changed by a transform, and is not published.
    pub broker_id: Option<String>,
    /// The id by which a broker that deduplicates may drop copies. Without one, a publisher uses the message id.
    ///
    /// The relay derives it from the message's id, tenant, destination and type, and changes it for each resend by an
    /// operator. Set it yourself if you call a [`Publisher`](crate::adapter::Publisher) with different messages that
    /// share an id. The inbox neither reads nor stores it.
    pub deduplication_id: Option<String>,
    /// The broker's message type property, such as AMQP's `type`.
    pub message_type: Option<String>,
    /// The media type of the payload.
    pub content_type: Option<String>,
    /// The correlation id that the producer set.
    pub correlation_id: Option<String>,
    /// The broker's key for the message, such as a routing key, partition key or message group.
    pub key: Option<String>,
    /// The time of publication, according to the producer.
    pub published_at: Option<SystemTime>,
    /// The headers, in their original order.
    pub headers: Headers,
    /// The names of the headers that an attacker could have changed in a copy, although the sender signs its ids.
    ///
    /// Handlers see these headers, but transforms do not. They never supply an id, a tenant or a creation time.
    pub unsigned_headers: Vec<String>,
    /// The payload, byte for byte.
    pub payload: Bytes,
    /// The limit of the message's source, or `None` for the default. It is neither stored nor published.
    pub(super) max_decompressed_size: Option<usize>,
}

impl Envelope {
    /// Creates an envelope that has only a payload.
    ///
    /// # Examples
    ///
    /// ```
    /// # use inbox_core::*;
    /// let envelope = Envelope::new(r#"{"cents":4200}"#);
    /// assert_eq!(envelope.id, None);
    /// ```
    #[must_use]
    pub fn new(payload: impl Into<Bytes>) -> Self {
        Self {
            payload: payload.into(),
            ..Self::default()
        }
    }

    /// Creates an envelope with `message` serialized as JSON and the content type `application/json`.
    ///
    /// Set an [`id`](Self::id()) before you publish it.
    ///
    /// # Errors
    ///
    /// Returns an error if `message` cannot be serialized as JSON, for example a map whose keys are lists.
    ///
    /// # Examples
    ///
    /// ```
    /// # use inbox_core::*;
    /// let envelope = Envelope::json(&[1, 2, 3])?.id("batch-1");
    /// assert_eq!(envelope.payload, "[1,2,3]");
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    pub fn json(message: &(impl serde::Serialize + ?Sized)) -> serde_json::Result<Self> {
        Ok(Self::new(serde_json::to_vec(message)?).content_type("application/json"))
    }

    /// Sets the message id, by which consumers recognize duplicates.
    ///
    /// # Examples
    ///
    /// ```
    /// # use inbox_core::*;
    /// let envelope = Envelope::new("{}").id("order-17");
    /// ```
    #[must_use]
    pub fn id(mut self, id: impl Into<String>) -> Self {
        self.id = Some(id.into());
        self
    }

    /// Sets the identity that the broker gave the message, which [`Place::BrokerId`](crate::Place::BrokerId) reads.
    ///
    /// Adapters set it. Set it yourself in your own consumer loop, or in a test. It must be the same in every delivery,
    /// and must never be reused, even if the topic is deleted and created again.
    ///
    /// # Examples
    ///
    /// ```
    /// # use inbox_core::*;
    /// # let (topic, partition, offset, timestamp) = ("orders", 3, 17, 1_700_000_000_000_i64);
    /// let envelope = Envelope::new("{}").broker_id(format!("{topic}:{partition}:{offset}:{timestamp}"));
    /// ```
    #[must_use]
    pub fn broker_id(mut self, id: impl Into<String>) -> Self {
        self.broker_id = Some(id.into());
        self
    }

    /// Sets the message type, which selects handlers through their `on` option.
    ///
    /// # Examples
    ///
    /// ```
    /// # use inbox_core::*;
    /// let envelope = Envelope::new("{}").message_type("OrderPlaced");
    /// ```
    #[must_use]
    pub fn message_type(mut self, message_type: impl Into<String>) -> Self {
        self.message_type = Some(message_type.into());
        self
    }

    /// Sets the media type of the payload.
    ///
    /// # Examples
    ///
    /// ```
    /// # use inbox_core::*;
    /// let envelope = Envelope::new("17,4200").content_type("text/csv");
    /// ```
    #[must_use]
    pub fn content_type(mut self, content_type: impl Into<String>) -> Self {
        self.content_type = Some(content_type.into());
        self
    }

    /// Sets the correlation id.
    ///
    /// # Examples
    ///
    /// ```
    /// # use inbox_core::*;
    /// let envelope = Envelope::new("{}").correlation_id("checkout-5");
    /// ```
    #[must_use]
    pub fn correlation_id(mut self, correlation_id: impl Into<String>) -> Self {
        self.correlation_id = Some(correlation_id.into());
        self
    }

    /// Sets the broker's key, such as a routing key, partition key or message group.
    ///
    /// # Examples
    ///
    /// ```
    /// # use inbox_core::*;
    /// let envelope = Envelope::new("{}").key("account-7");
    /// ```
    #[must_use]
    pub fn key(mut self, key: impl Into<String>) -> Self {
        self.key = Some(key.into());
        self
    }

    /// Appends a header. Existing headers with the same name are kept.
    ///
    /// # Examples
    ///
    /// ```
    /// # use inbox_core::*;
    /// let envelope = Envelope::new("{}").header("x-tenant", "acme");
    /// ```
    #[must_use]
    pub fn header(mut self, name: impl Into<String>, value: impl Into<Bytes>) -> Self {
        self.headers.push(name, value);
        self
    }
}

impl fmt::Debug for Envelope {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Envelope")
            .field("id", &self.id)
            .field("broker_id", &self.broker_id)
            .field("message_type", &self.message_type)
            .field("content_type", &self.content_type)
            .field("correlation_id", &self.correlation_id)
            .field("published_at", &self.published_at)
            .field("headers", &self.headers)
            .field("payload_bytes", &self.payload.len())
            .finish_non_exhaustive()
    }
}

/// The error returned when a payload cannot be read. Its text never quotes the payload.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{why}")]
pub struct UnreadablePayload {
    why: String,
    is_too_large: bool,
}

impl UnreadablePayload {
    pub(super) fn new(why: impl Into<String>) -> Self {
        Self {
            why: why.into(),
            is_too_large: false,
        }
    }

    pub(super) fn too_large(limit: usize) -> Self {
        let limit = match limit % (1 << 20) {
            0 => format!("{} MiB", limit >> 20),
            _ => format!("{limit} bytes"),
        };
        Self {
            why: format!("it decompresses to more than the limit of {limit}"),
            is_too_large: true,
        }
    }

    /// Names the setting, if the error is about its limit.
    pub(super) fn naming_the_setting(mut self) -> Self {
        if self.is_too_large {
            self.why += "; to read it, raise `max_decompressed_size` on its source";
        }
        self
    }

    /// Returns `true` if the decompressed payload exceeds the size limit.
    #[must_use]
    pub const fn is_too_large(&self) -> bool {
        self.is_too_large
    }
}
