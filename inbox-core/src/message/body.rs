//! The body of a message: its payload after decompression, without any CloudEvents or form wrapper.

use std::borrow::Cow;

use bytes::Bytes;
use percent_encoding::percent_decode;
use serde::de::DeserializeOwned;

use super::cloud_event::{self, Data};
use super::envelope::{Envelope, UnreadablePayload};
use super::place::Place;
use super::pointer::{self, Found, Reader};
use super::{encoding, json};

impl Envelope {
    /// Returns the bytes to decode.
    ///
    /// The payload is decompressed if the `content-encoding` header is `gzip` or `deflate`. For a structured
    /// CloudEvent, the body is the event's data, which is empty if there is none. For a form whose only field is
    /// `payload`, as GitHub and Slack send it, the body is that field's value.
    ///
    /// # Errors
    ///
    /// Returns an error if the payload uses another known compression format, or decompresses to more than its source's
    /// `max_decompressed_size` (1 MiB by default). Also returns an error for a malformed CloudEvent, a batch of events,
    /// or an event format other than JSON.
    ///
    /// # Examples
    ///
    /// ```
    /// # use inbox_core::*;
    /// let event = Envelope::new(r#"{"source":"/shop","id":"1","data":{"cents":4200}}"#)
    ///     .content_type("application/cloudevents+json");
    /// assert_eq!(&*event.body()?, br#"{"cents":4200}"#);
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    pub fn body(&self) -> Result<Cow<'_, [u8]>, UnreadablePayload> {
        self.unwrapped(|text| text)
    }

    /// Replaces the [body](Self::body), and removes the content type and encoding that described the old payload.
    ///
    /// A structured CloudEvent keeps its `id`, `source`, `type`, `subject` and `time`, as headers in binary mode.
    ///
    /// # Examples
    ///
    /// ```
    /// # use inbox_core::*;
    /// let event = Envelope::new(r#"{"source":"/shop","id":"1","type":"Placed","data":"sealed"}"#)
    ///     .content_type("application/cloudevents+json")
    ///     .with_body("4200");
    /// assert_eq!(&*event.body()?, b"4200");
    /// assert_eq!(event.type_name().as_deref(), Some("Placed"));
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    #[must_use]
    pub fn with_body(mut self, body: impl Into<Bytes>) -> Self {
        if self.is_structured_cloud_event() {
            for name in ["id", "source", "type", "subject", "time"] {
                // Headers had no say in structured mode, and may not be signed.
                for prefix in cloud_event::HEADER_PREFIXES {
                    self.headers.remove(&format!("{prefix}{name}"));
                }
                if let Ok(Some(value)) = self.attribute(&format!("/{name}")) {
                    let value = value.into_owned();
                    self.headers.push(format!("ce_{name}"), value);
                }
            }
        }
        self.headers.remove("content-type");
        self.headers.remove(encoding::CONTENT_ENCODING);
        self.content_type = None;
        self.payload = body.into();
        self
    }

    /// Returns the payload, decompressed according to its `content-encoding`. An uncompressed payload is borrowed.
    ///
    /// # Errors
    ///
    /// Returns an error if the payload cannot be decompressed, or if the result is
    /// [larger](UnreadablePayload::is_too_large) than `limit` bytes.
    pub fn inflated(&self, limit: usize) -> Result<Cow<'_, [u8]>, UnreadablePayload> {
        encoding::plain_within(self, limit)
    }

    /// Checks that the payload is valid JSON, if its content type is JSON and it is not empty.
    ///
    /// # Errors
    ///
    /// Returns an error if the payload is malformed or nested more than 128 levels deep.
    #[doc(hidden)]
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

    /// Returns the string or integer at a JSON pointer (RFC 6901) into the [body](Self::body), if there is exactly one.
    ///
    /// # Examples
    ///
    /// ```
    /// # use inbox_core::*;
    /// let envelope = Envelope::new(r#"{"order":{"id":17}}"#);
    /// assert_eq!(envelope.text_at("/order/id").as_deref(), Some("17"));
    /// ```
    #[must_use]
    pub fn text_at(&self, pointer: &str) -> Option<String> {
        match self.find(pointer) {
            Ok(Some(Found::Text(text))) => Some(text),
            _ => None,
        }
    }

    /// Returns `true` if the content type marks the payload as a JSON CloudEvent in structured content mode
    /// (CloudEvents 1.0.2, HTTP and AMQP bindings).
    #[must_use]
    pub fn is_structured_cloud_event(&self) -> bool {
        cloud_event::is_structured(self).unwrap_or(false)
    }

    /// Decodes the body as JSON. An empty body is treated as `null`.
    pub(crate) fn decode<T: DeserializeOwned>(&self) -> Result<T, UnreadablePayload> {
        match &*self.body_as_json()? {
            [] => json::read(b"null").map_err(|_| {
                UnreadablePayload::new(
                    "it is empty, or a CloudEvent without data; to accept such messages, take an `Option`",
                )
            }),
            body => json::read(body),
        }
    }

    /// Returns the value at a JSON pointer into the body. In a structured event, the pointer may start with `/data`.
    pub(super) fn find(&self, pointer: &str) -> Result<Option<Found>, UnreadablePayload> {
        self.find_with(pointer, Found::of)
    }

    /// Returns the tag of the externally tagged enum at a JSON pointer into the body.
    pub(super) fn find_variant(&self, pointer: &str) -> Result<Option<Found>, UnreadablePayload> {
        self.find_with(pointer, Found::variant_of)
    }

    fn find_with(&self, pointer: &str, read: Reader) -> Result<Option<Found>, UnreadablePayload> {
        let body = self.body_as_json()?;
        if body.is_empty() {
            return Ok(None);
        }
        match within_data(pointer) {
            Some(rest) if self.is_structured_cloud_event() => pointer::find_with(&body, rest, read),
            _ => pointer::find_with(&body, pointer, read),
        }
    }

    /// Returns `true` if the pointer could also refer to an attribute of the structured event.
    pub(super) fn has_attribute_at(&self, pointer: &str) -> bool {
        self.is_structured_cloud_event()
            && within_data(pointer).is_none()
            && encoding::plain(self)
                .and_then(|event| pointer::find(&event, pointer))
                .is_ok_and(|found| found.is_some())
    }

    /// Returns the body, with an event's text data encoded as a JSON string.
    fn body_as_json(&self) -> Result<Cow<'_, [u8]>, UnreadablePayload> {
        self.unwrapped(|text| serde_json::Value::String(text).to_string())
    }

    fn unwrapped(
        &self,
        write_text: fn(String) -> String,
    ) -> Result<Cow<'_, [u8]>, UnreadablePayload> {
        let plain = encoding::plain(self)?;
        if !cloud_event::is_structured(self)? {
            return Ok(self.form_payload(&plain).map_or(plain, Cow::Owned));
        }
        Ok(Cow::Owned(match Data::of(&plain)? {
            Data::Bytes(bytes) => bytes,
            Data::Text(text) => write_text(text).into_bytes(),
        }))
    }

    /// Returns the value of a form's `payload` field. It must be the only field, so that no other text can pose as it.
    fn form_payload(&self, plain: &[u8]) -> Option<Vec<u8>> {
        let value = plain.strip_prefix(b"payload=")?;
        let media_type = cloud_event::essence(self.content_type.as_deref()?.as_bytes());
        if !media_type.eq_ignore_ascii_case(b"application/x-www-form-urlencoded")
            || value.contains(&b'&')
        {
            return None;
        }
        let spaced = value
            .iter()
            .map(|&byte| if byte == b'+' { b' ' } else { byte });
        Some(percent_decode(&Vec::from_iter(spaced)).collect())
    }
}

/// Returns the reason why the payload cannot be read, if `place` is in the payload.
///
/// This tells a damaged message from one that merely lacks the value.
pub(super) fn unreadable_at(envelope: &Envelope, place: &Place) -> Option<UnreadablePayload> {
    match place {
        Place::Payload(pointer) | Place::Variant(pointer) => envelope.find(pointer).err(),
        Place::Parts(parts) => parts.iter().find_map(|part| unreadable_at(envelope, part)),
        Place::TypeProperty | Place::CloudEventId | Place::CloudEventTime
            if cloud_event::is_structured(envelope) != Ok(false) =>
        {
            envelope.body().err()
        }
        _ => None,
    }
}

/// Returns the reason why `place` has no text, unless the message merely lacks the value.
#[must_use]
pub fn unusable_at(envelope: &Envelope, place: &Place) -> Option<UnreadablePayload> {
    let found = match place {
        Place::TypeProperty => envelope.attribute("/type"),
        _ => envelope.read(place),
    };
    unreadable_at(envelope, place).or_else(|| {
        let why =
            format!("`{place}` is neither text nor an integer, or has several different values");
        found.is_err().then(|| UnreadablePayload::new(why))
    })
}

fn within_data(pointer: &str) -> Option<&str> {
    let rest = pointer.strip_prefix("/data")?;
    (rest.is_empty() || rest.starts_with('/')).then_some(rest)
}
