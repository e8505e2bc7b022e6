//! Converts an envelope's properties and headers to and from the JSON document that is stored with its payload.

use std::time::{Duration, SystemTime};

use bytes::Bytes;
use serde::Deserialize;
use serde_json::json;

use super::envelope::{Envelope, UnreadablePayload};
use super::headers::Headers;
use super::json::without_values;

impl Envelope {
    /// Serializes everything except the payload and the deduplication id as JSON. The result is always ASCII, even if
    /// headers contain binary data.
    #[doc(hidden)]
    #[must_use]
    pub fn to_document(&self) -> String {
        write_document(self, false)
    }

    /// Creates an envelope from the output of [`to_document`](Self::to_document) and a payload.
    ///
    /// # Errors
    ///
    /// Returns an error if `document` is not in that format.
    #[doc(hidden)]
    pub fn from_document(
        document: &str,
        payload: impl Into<Bytes>,
    ) -> Result<Self, InvalidDocument> {
        read_document(document, payload.into()).map(|(envelope, _)| envelope)
    }
}

/// Like [`Envelope::to_document`], and records whether handlers may get the message only through a transform.
#[must_use]
pub fn write_document(envelope: &Envelope, needs_transform: bool) -> String {
    let published_at = envelope
        .published_at
        .and_then(|at| at.duration_since(SystemTime::UNIX_EPOCH).ok())
        .and_then(|since| u64::try_from(since.as_micros()).ok());
    let mut document = json!({
        "id": envelope.id,
        "type": envelope.message_type,
        "content_type": envelope.content_type,
        "correlation_id": envelope.correlation_id,
        "key": envelope.key,
        "published_at": published_at,
        "headers": headers_as_json(&envelope.headers),
    });
    // Also kept if no rule reads it, because a dead letter may be replayed under a rule that does.
    if let Some(id) = &envelope.broker_id {
        document["broker_id"] = json!(id);
    }
    if !envelope.unsigned_headers.is_empty() {
        document["unsigned"] = json!(envelope.unsigned_headers);
    }
    if needs_transform {
        document["transform"] = json!(true);
    }
    ascii(&document.to_string())
}

/// Reverses [`write_document`].
///
/// # Errors
///
/// Returns an error if `document` is not in that format.
pub fn read_document(document: &str, payload: Bytes) -> Result<(Envelope, bool), InvalidDocument> {
    let read: Document =
        serde_json::from_str(document).map_err(|error| InvalidDocument(without_values(&error)))?;
    let mut headers = Headers::new();
    for (name, value) in read.headers {
        match value {
            HeaderValue::Text(text) => headers.push(name, text),
            HeaderValue::Bytes { bytes } => headers.push(name, bytes),
            HeaderValue::Null => headers.push_null(name),
        }
    }
    let published_at = read
        .published_at
        .and_then(|at| SystemTime::UNIX_EPOCH.checked_add(Duration::from_micros(at)));
    let envelope = Envelope {
        id: read.id,
        broker_id: read.broker_id,
        deduplication_id: None,
        message_type: read.message_type,
        content_type: read.content_type,
        correlation_id: read.correlation_id,
        key: read.key,
        published_at,
        headers,
        unsigned_headers: read.unsigned,
        max_decompressed_size: None,
        payload,
    };
    Ok((envelope, read.transform))
}

/// The error returned when the stored properties and headers of a message cannot be parsed.
#[derive(Debug, thiserror::Error)]
#[error("the stored headers are not in the inbox's JSON format")]
pub struct InvalidDocument(#[source] UnreadablePayload);

#[derive(Deserialize)]
struct Document {
    id: Option<String>,
    broker_id: Option<String>,
    #[serde(rename = "type")]
    message_type: Option<String>,
    content_type: Option<String>,
    correlation_id: Option<String>,
    key: Option<String>,
    /// Microseconds since 1970.
    published_at: Option<u64>,
    headers: Vec<(String, HeaderValue)>,
    #[serde(default)]
    unsigned: Vec<String>,
    #[serde(default)]
    transform: bool,
}

#[derive(Deserialize)]
#[serde(untagged)]
enum HeaderValue {
    Text(String),
    Bytes { bytes: Vec<u8> },
    Null,
}

/// Returns `[[name, text], [name, {"bytes": [..]}], [name, null]]`. It is a list because names can repeat.
fn headers_as_json(headers: &Headers) -> serde_json::Value {
    headers
        .entries()
        .map(
            |(name, value)| match value.map(std::str::from_utf8).transpose() {
                Ok(text) => json!([name, text]),
                Err(_) => json!([name, { "bytes": value }]),
            },
        )
        .collect()
}

/// Escapes all non-ASCII characters in a JSON document, so that it is valid in every server encoding.
fn ascii(json: &str) -> String {
    let mut out = String::with_capacity(json.len());
    let mut units = [0_u16; 2];
    for c in json.chars() {
        if c.is_ascii() {
            out.push(c);
        } else {
            for unit in c.encode_utf16(&mut units) {
                out.push_str(&format!("\\u{unit:04x}"));
            }
        }
    }
    out
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn headers_of_any_bytes_become_a_document_of_ascii() {
        let envelope = Envelope::new("")
            .header("é", "a\0b")
            .header("raw", vec![0xff, 0x00]);
        let document = envelope.to_document();
        assert!(
            document.is_ascii() && !document.contains('\0'),
            "{document}"
        );
        let read: serde_json::Value = serde_json::from_str(&document).unwrap();
        assert_eq!(
            read["headers"],
            json!([["é", "a\0b"], ["raw", { "bytes": [255, 0] }]])
        );
    }

    #[test]
    fn a_stored_header_stays_unsigned() {
        let mut envelope = Envelope::new("").header("tenant", "forged");
        envelope.unsigned_headers.push("tenant".to_owned());
        let stored = Envelope::from_document(&envelope.to_document(), "").unwrap();
        assert!(stored.tenant_in(&crate::Place::header("tenant")).is_err());
    }

    #[test]
    fn other_text_does_not_parse_as_a_document() {
        for text in ["", "{", "[]", "{}", r#"{"headers":[["a",1]]}"#] {
            assert!(Envelope::from_document(text, "").is_err(), "{text}");
        }
    }

    proptest! {
        #[test]
        fn a_stored_document_round_trips(
            texts in proptest::collection::vec(proptest::option::of(".*"), 6),
            micros in proptest::option::of(0_u64..4_000_000_000_000_000),
            headers in proptest::collection::vec((".*", proptest::collection::vec(any::<u8>(), 0..20)), 0..5),
            payload in proptest::collection::vec(any::<u8>(), 0..50),
        ) {
            let [id, broker_id, message_type, content_type, correlation_id, key] =
                <[Option<String>; 6]>::try_from(texts).unwrap();
            let envelope = Envelope {
                unsigned_headers: Vec::new(),
                max_decompressed_size: None,
                id,
                broker_id,
                deduplication_id: None,
                message_type,
                content_type,
                correlation_id,
                key,
                published_at: micros.map(|at| SystemTime::UNIX_EPOCH + Duration::from_micros(at)),
                headers: headers.into_iter().collect(),
                payload: payload.clone().into(),
            };
            prop_assert_eq!(Envelope::from_document(&envelope.to_document(), payload).unwrap(), envelope);
        }
    }
}
