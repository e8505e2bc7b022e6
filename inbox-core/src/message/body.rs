//! The body of a message: its payload without what it was wrapped in for the way.

use std::borrow::Cow;

use serde::de::DeserializeOwned;

use super::cloud_event::{self, Data};
use super::envelope::{Envelope, UnreadablePayload};
use super::pointer::{self, Found};
use super::{encoding, json};

impl Envelope {
    /// The bytes to decode: the payload, inflated if the header `content-encoding` says `gzip` or `deflate`; of a
    /// structured CloudEvent, the data alone, which is empty if it has none.
    ///
    /// # Errors
    ///
    /// [`UnreadablePayload`] for another known compression, more than 16 MiB after inflating, a malformed event, a
    /// batch of events, or an event format other than JSON.
    pub fn body(&self) -> Result<Cow<'_, [u8]>, UnreadablePayload> {
        self.unwrapped(|text| text)
    }

    /// The payload without its `content-encoding`; borrowed if it has none.
    ///
    /// # Errors
    ///
    /// [`UnreadablePayload`] when it cannot be inflated, or [inflates to more](UnreadablePayload::is_too_large) than
    /// `limit` bytes or 16 MiB.
    pub fn inflated(&self, limit: usize) -> Result<Cow<'_, [u8]>, UnreadablePayload> {
        encoding::plain_within(self, limit)
    }

    /// Checks a payload whose content type says JSON. Any other passes, and so does an empty one.
    ///
    /// # Errors
    ///
    /// [`UnreadablePayload`] when it is malformed, or nested more than 128 deep.
    pub fn check_json(&self) -> Result<(), UnreadablePayload> {
        if self.payload.is_empty()
            || !self
                .content_type
                .as_deref()
                .is_some_and(cloud_event::is_json)
        {
            return Ok(());
        }
        json::check(&encoding::plain(self)?)
    }

    /// The string or integer at a JSON pointer (RFC 6901) into the [body](Self::body), if there is exactly one.
    #[must_use]
    pub fn text_at(&self, pointer: &str) -> Option<String> {
        match self.find(pointer) {
            Ok(Some(Found::Text(text))) => Some(text),
            _ => None,
        }
    }

    /// Whether the content type says that the payload is a CloudEvent in structured JSON mode
    /// (CloudEvents 1.0.2, HTTP and AMQP bindings, "structured content mode").
    #[must_use]
    pub fn is_structured_cloud_event(&self) -> bool {
        cloud_event::is_structured(self).unwrap_or(false)
    }

    /// The body, decoded as JSON. An empty one is `null`.
    pub(crate) fn decode<T: DeserializeOwned>(&self) -> Result<T, UnreadablePayload> {
        match &*self.body_as_json()? {
            [] => json::read(b"null").map_err(|_| {
                UnreadablePayload::new(
                    "it is empty, or a CloudEvent without data; a handler that expects this takes an `Option`",
                )
            }),
            body => json::read(body),
        }
    }

    /// The value at a JSON pointer into the body, which in a structured event is also called `/data`.
    pub(super) fn find(&self, pointer: &str) -> Result<Option<Found>, UnreadablePayload> {
        let body = self.body_as_json()?;
        if body.is_empty() {
            return Ok(None);
        }
        match within_data(pointer) {
            Some(rest) if self.is_structured_cloud_event() => pointer::find(&body, rest),
            _ => pointer::find(&body, pointer),
        }
    }

    /// Whether a pointer could as well mean an attribute of the structured event.
    pub(super) fn has_attribute_at(&self, pointer: &str) -> bool {
        self.is_structured_cloud_event()
            && within_data(pointer).is_none()
            && encoding::plain(self)
                .and_then(|event| pointer::find(&event, pointer))
                .is_ok_and(|found| found.is_some())
    }

    /// The body for a reader of JSON, to which the text of an event is a string.
    fn body_as_json(&self) -> Result<Cow<'_, [u8]>, UnreadablePayload> {
        self.unwrapped(|text| serde_json::Value::String(text).to_string())
    }

    fn unwrapped(
        &self,
        write_text: fn(String) -> String,
    ) -> Result<Cow<'_, [u8]>, UnreadablePayload> {
        let plain = encoding::plain(self)?;
        if !cloud_event::is_structured(self)? {
            return Ok(plain);
        }
        Ok(Cow::Owned(match Data::of(&plain)? {
            Data::Bytes(bytes) => bytes,
            Data::Text(text) => write_text(text).into_bytes(),
        }))
    }
}

fn within_data(pointer: &str) -> Option<&str> {
    let rest = pointer.strip_prefix("/data")?;
    (rest.is_empty() || rest.starts_with('/')).then_some(rest)
}
