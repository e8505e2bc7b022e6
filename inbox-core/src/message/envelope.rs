//! A message as its producer made it.

use std::fmt;
use std::time::SystemTime;

use bytes::Bytes;

use super::headers::Headers;

/// A message as its producer made it: identity, type, headers and the payload's own bytes.
///
/// An adapter fills it from what the broker delivered and changes nothing on the way; every field but the
/// payload may be missing. As a handler parameter it gives the handler a copy (the payload is shared, not
/// copied).
///
/// `Debug` leaves out the payload, the key and the values of headers, which may be personal data or credentials.
#[derive(Clone, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Envelope {
    /// The id in the broker's own property for it (AMQP `message-id`), not validated yet.
    pub id: Option<String>,
    /// The type in the broker's own property for it (AMQP `type`).
    pub message_type: Option<String>,
    /// The media type of the payload.
    pub content_type: Option<String>,
    /// What the producer wants to correlate this message with.
    pub correlation_id: Option<String>,
    /// The broker's own key: routing key, partition key, message group.
    pub key: Option<String>,
    /// When the producer says it was published.
    pub published_at: Option<SystemTime>,
    /// Headers in the order of arrival.
    pub headers: Headers,
    /// The payload, byte for byte.
    pub payload: Bytes,
}

impl Envelope {
    /// An envelope with a payload and nothing else.
    #[must_use]
    pub fn new(payload: impl Into<Bytes>) -> Self {
        Self {
            payload: payload.into(),
            ..Self::default()
        }
    }

    /// An envelope whose payload is `message` as JSON. Give it an [`id`](Self::id) before it is published.
    ///
    /// # Errors
    ///
    /// The message cannot be JSON, like a map whose keys are no texts.
    pub fn json(message: &(impl serde::Serialize + ?Sized)) -> serde_json::Result<Self> {
        Ok(Self::new(serde_json::to_vec(message)?).content_type("application/json"))
    }

    /// Sets the id.
    #[must_use]
    pub fn id(mut self, id: impl Into<String>) -> Self {
        self.id = Some(id.into());
        self
    }

    /// Sets the message type.
    #[must_use]
    pub fn message_type(mut self, message_type: impl Into<String>) -> Self {
        self.message_type = Some(message_type.into());
        self
    }

    /// Sets the media type of the payload.
    #[must_use]
    pub fn content_type(mut self, content_type: impl Into<String>) -> Self {
        self.content_type = Some(content_type.into());
        self
    }

    /// Sets the correlation id.
    #[must_use]
    pub fn correlation_id(mut self, correlation_id: impl Into<String>) -> Self {
        self.correlation_id = Some(correlation_id.into());
        self
    }

    /// Sets the broker's key.
    #[must_use]
    pub fn key(mut self, key: impl Into<String>) -> Self {
        self.key = Some(key.into());
        self
    }

    /// Adds a header.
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
            .field("message_type", &self.message_type)
            .field("content_type", &self.content_type)
            .field("correlation_id", &self.correlation_id)
            .field("published_at", &self.published_at)
            .field("headers", &self.headers)
            .field("payload_bytes", &self.payload.len())
            .finish_non_exhaustive()
    }
}

/// Why a payload cannot be read. The text quotes nothing of the payload.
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
            why: format!("it inflates to more than the limit of {limit}"),
            is_too_large: true,
        }
    }

    /// Whether it inflates to more than the limit.
    #[must_use]
    pub const fn is_too_large(&self) -> bool {
        self.is_too_large
    }
}
