//! Reads CloudEvents in structured and binary mode (CloudEvents 1.0.2: the JSON format and the protocol bindings).

use std::borrow::Cow;

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD_NO_PAD;
use percent_encoding::percent_decode;
use serde::Deserialize;
use serde_json::value::RawValue;

use super::envelope::{Envelope, UnreadablePayload};
use super::headers::Headers;
use super::json;

/// The media type of a CloudEvent in structured JSON mode.
pub const CLOUD_EVENTS_JSON: &str = "application/cloudevents+json";

/// The prefixes of the headers that hold attributes in binary mode.
pub(super) const HEADER_PREFIXES: [&str; 4] = ["ce-", "ce_", "cloudEvents:", "cloudEvents_"];

/// Returns `true` for a structured JSON event, or an error for an unsupported or ambiguous event format.
pub(super) fn is_structured(envelope: &Envelope) -> Result<bool, UnreadablePayload> {
    if let Some(media_type) = &envelope.content_type {
        return means_structured(media_type.as_bytes());
    }
    let mut results = envelope
        .headers
        .get_all("content-type")
        .map(means_structured);
    let first = results.next().unwrap_or(Ok(false));
    if results.any(|other| other != first) {
        return Err(UnreadablePayload::new(
            "its `content-type` headers disagree on whether it is a CloudEvent",
        ));
    }
    first
}

fn means_structured(media_type: &[u8]) -> Result<bool, UnreadablePayload> {
    match strip_prefix(essence(media_type), "application/cloudevents") {
        None => Ok(false),
        Some(format) if format.is_empty() || format.eq_ignore_ascii_case(b"+json") => Ok(true),
        Some(format) => Err(UnreadablePayload::new(
            match strip_prefix(format, "-batch") {
                Some(_) => "it is a batch of CloudEvents; send each event as a separate message",
                None => {
                    "it is a structured CloudEvent that is not JSON; send it as JSON or in binary mode"
                }
            },
        )),
    }
}

/// Returns every value of an attribute in binary mode, where attributes are headers.
pub(super) fn attribute<'a>(
    headers: &'a Headers,
    name: &str,
) -> impl Iterator<Item = Cow<'a, [u8]>> {
    headers.iter().filter_map(move |(header, value)| {
        let is_under = |prefix| {
            strip_prefix(header.as_bytes(), prefix)
                .is_some_and(|rest| rest.eq_ignore_ascii_case(name.as_bytes()))
        };
        // HTTP and NATS escape values; Kafka and AMQP do not.
        if is_under("ce-") {
            return Some(unescaped(value));
        }
        let is_it = HEADER_PREFIXES.into_iter().any(is_under);
        is_it.then_some(Cow::Borrowed(value))
    })
}

/// Removes the quoting, then one round of percent-encoding (HTTP binding, section 3.1.3.2).
fn unescaped(value: &[u8]) -> Cow<'_, [u8]> {
    let [b'"', quoted @ .., b'"'] = value else {
        return percent_decode(value).into();
    };
    let (mut bytes, mut unquoted) = (quoted.iter().copied(), Vec::new());
    while let Some(byte) = bytes.next() {
        unquoted.push(match byte {
            b'\\' => bytes.next().unwrap_or(byte),
            _ => byte,
        });
    }
    percent_decode(&unquoted).collect()
}

/// The data of a structured event (JSON format, section 3.1).
pub(super) enum Data {
    /// JSON or binary data; empty if the event has none.
    Bytes(Vec<u8>),
    /// Text with a media type other than JSON.
    Text(String),
}

impl Data {
    pub(super) fn of(event: &[u8]) -> Result<Self, UnreadablePayload> {
        #[derive(Deserialize)]
        #[serde(expecting = "a CloudEvent")]
        struct Event<'a> {
            #[serde(borrow)]
            data: Option<&'a RawValue>,
            data_base64: Option<String>,
            datacontenttype: Option<String>,
            /// In version 0.3, this marks `data` as Base64.
            datacontentencoding: Option<String>,
        }
        let event: Event<'_> = json::read(event)?;
        let data = match (event.data, event.data_base64) {
            (None, None) => return Ok(Self::Bytes(Vec::new())),
            (None, Some(text)) => return Self::from_base64(&text),
            (Some(data), None) => data.get().as_bytes(),
            (Some(_), Some(_)) => {
                return Err(UnreadablePayload::new(
                    "the CloudEvent has both `data` and `data_base64`; send only one",
                ));
            }
        };
        if event
            .datacontentencoding
            .is_some_and(|name| name.eq_ignore_ascii_case("base64"))
        {
            Self::from_base64(&json::read::<String>(data)?)
        } else if data.starts_with(b"\"") && !event.datacontenttype.as_deref().is_none_or(is_json) {
            json::read(data).map(Self::Text)
        } else {
            Ok(Self::Bytes(data.to_vec()))
        }
    }

    fn from_base64(text: &str) -> Result<Self, UnreadablePayload> {
        BASE64_STANDARD_NO_PAD
            .decode(text.trim_end_matches('='))
            .map(Self::Bytes)
            .map_err(|_| UnreadablePayload::new("the binary data of the CloudEvent is not Base64"))
    }
}

pub(super) fn is_json(media_type: &str) -> bool {
    let mut parts = essence(media_type.as_bytes()).rsplit(|byte| matches!(byte, b'/' | b'+'));
    parts
        .next()
        .is_some_and(|last| last.eq_ignore_ascii_case(b"json"))
}

/// Returns a media type without its parameters.
pub(super) fn essence(media_type: &[u8]) -> &[u8] {
    let mut parts = media_type.split(|byte| *byte == b';');
    parts.next().unwrap_or_default().trim_ascii()
}

/// Ignores ASCII case.
fn strip_prefix<'a>(text: &'a [u8], prefix: &str) -> Option<&'a [u8]> {
    let (start, rest) = text.split_at_checked(prefix.len())?;
    start
        .eq_ignore_ascii_case(prefix.as_bytes())
        .then_some(rest)
}
