//! A message in its two forms: the original, which is stored, and the one that handlers see.

use std::borrow::Cow;
use std::sync::OnceLock;

use bytes::Bytes;
use inbox_core::__internal::{InvalidDocument, PayloadHash, read_document};
use inbox_core::Envelope;

use super::failure_text::storable;
use crate::db::driver::query::{Driver, Row};

/// What tells a message from an earlier one with its id. The lesser difference sorts first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Difference {
    /// Only the payload, as with a retry that was serialized again.
    Payload,
    /// Both have a type, and the types differ. No retry does that.
    Type,
}

/// The owned form of [`Content`].
#[derive(Debug, Clone)]
pub(crate) struct Received {
    pub(crate) original: Envelope,
    /// The result of the source's format, if that changes envelopes.
    pub(crate) formatted: Option<Box<Envelope>>,
    pub(crate) needs_transform: bool,
    /// The type by which the message was routed before it was stored. A later format does not change it.
    pub(crate) recorded_type: Option<Box<str>>,
    /// See [`Content::caused_by`].
    pub(crate) caused_by: Option<Box<str>>,
    pub(in crate::db) payload_hash: OnceLock<PayloadHash>,
}

impl Received {
    pub(crate) const fn new(original: Envelope) -> Self {
        Self {
            original,
            formatted: None,
            recorded_type: None,
            caused_by: None,
            needs_transform: false,
            payload_hash: OnceLock::new(),
        }
    }

    /// Describes a message in a table by the parts that tell it from others with its id.
    pub(in crate::db) fn stored(payload: Bytes, message_type: Option<&str>) -> Self {
        Self {
            recorded_type: message_type.map(Box::from),
            ..Self::new(Envelope::new(payload))
        }
    }

    /// Reads a row's message. If its headers are corrupted, returns only its payload, and the problem.
    pub(in crate::db) fn read(
        headers: Option<String>,
        payload: Bytes,
    ) -> (Self, Option<InvalidDocument>) {
        match read_document(&headers.unwrap_or_default(), payload.clone()) {
            Ok((original, needs_transform)) => (
                Self {
                    needs_transform,
                    ..Self::new(original)
                },
                None,
            ),
            Err(error) => (Self::new(Envelope::new(payload)), Some(error)),
        }
    }

    /// Returns the message as handlers see it.
    pub(crate) fn envelope(&self) -> &Envelope {
        self.formatted.as_deref().unwrap_or(&self.original)
    }

    pub(crate) fn content(&self) -> Content<'_> {
        Content {
            original: &self.original,
            envelope: self.envelope(),
            recorded_type: self.recorded_type.as_deref(),
            caused_by: self.caused_by.as_deref(),
            needs_transform: self.needs_transform,
            payload_hash: Some(&self.payload_hash),
        }
    }
}

/// A message to claim, store or dead-letter.
#[derive(Debug, Clone, Copy)]
pub struct Content<'a> {
    /// The message as it was delivered.
    pub original: &'a Envelope,
    /// The message as handlers see it. It may be decrypted, so its payload and headers are never stored.
    pub(crate) envelope: &'a Envelope,
    /// For a local message, the stored id of the message whose handler published it. Erasing that one erases this one.
    pub(crate) caused_by: Option<&'a str>,
    pub(super) needs_transform: bool,
    recorded_type: Option<&'a str>,
    payload_hash: Option<&'a OnceLock<PayloadHash>>,
}

impl<'a> Content<'a> {
    /// Returns the hash that tells a copy from another message with the same id. Computing it can take longer than a
    /// transaction, so a received message keeps it.
    pub(crate) fn payload_hash(self) -> PayloadHash {
        let hash = || PayloadHash::of(&self.original.payload);
        self.payload_hash
            .map_or_else(hash, |it| *it.get_or_init(hash))
    }

    /// Returns the value of the `message_type` column.
    pub(crate) fn message_type(self) -> Option<Cow<'a, str>> {
        let recorded = self.recorded_type.map(Cow::Borrowed);
        recorded.or_else(|| self.envelope.type_name().map(storable))
    }

    /// Returns `true` if both this message and a row have a type, and the types differ.
    pub(in crate::db) fn has_other_type(self, stored: Option<&str>) -> bool {
        stored.is_some_and(|stored| self.message_type().is_some_and(|own| own != stored))
    }

    /// Compares this message with an earlier one. Returns `None` for a proven copy.
    pub(in crate::db) fn difference(
        self,
        earlier_type: Option<&str>,
        has_other_payload: bool,
    ) -> Option<Difference> {
        match self.has_other_type(earlier_type) {
            true => Some(Difference::Type),
            false => has_other_payload.then_some(Difference::Payload),
        }
    }

    /// Compares this message with a row that starts with the columns `payload` and `message_type`.
    pub(in crate::db) fn difference_from_row<Db: Driver>(
        self,
        row: &Row<Db>,
    ) -> sqlx::Result<Option<Difference>> {
        let has_other_payload = row.payload(0)? != self.original.payload;
        Ok(self.difference(row.optional_text(1)?.as_deref(), has_other_payload))
    }
}

impl<'a> From<&'a Envelope> for Content<'a> {
    fn from(envelope: &'a Envelope) -> Self {
        Self {
            original: envelope,
            recorded_type: None,
            caused_by: None,
            envelope,
            needs_transform: false,
            payload_hash: None,
        }
    }
}
