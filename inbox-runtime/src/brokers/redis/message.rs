//! Converts between stream entries and envelopes.

use std::collections::BTreeMap;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use bytes::Bytes;
use inbox_core::Envelope;
use inbox_core::extract::Headers;
use redis::{FromRedisValue, ParsingError, Value};
use serde::Serialize;

use crate::brokers::common::{property, read_properties};

pub(super) const PAYLOAD: &str = "payload";
pub(super) const MESSAGE_ID: &str = "message-id";
const TYPE: &str = "type";
const CONTENT_TYPE: &str = "content-type";
const CORRELATION_ID: &str = "correlation-id";
const KEY: &str = "key";

/// A stream entry. The type of redis 1.8 loses the order of fields and drops repeated ones.
pub(super) struct Entry {
    pub(super) id: String,
    /// Alternating names and values.
    fields: Vec<Bytes>,
    pub(super) earlier_deliveries: u32,
}

impl FromRedisValue for Entry {
    fn from_redis_value(value: Value) -> Result<Self, ParsingError> {
        let (id, fields) = redis::from_redis_value(value)?;
        Ok(Self {
            id,
            fields,
            earlier_deliveries: 0,
        })
    }
}

impl Entry {
    /// Returns `true` if only the id is left. Redis requires at least one field when an entry is added.
    pub(super) fn is_trimmed(&self) -> bool {
        self.fields.is_empty()
    }

    pub(super) fn added_at(&self) -> Option<SystemTime> {
        let (milliseconds, _) = self.id.split_once('-')?;
        UNIX_EPOCH.checked_add(Duration::from_millis(milliseconds.parse().ok()?))
    }

    /// Returns the entry as a message of this stream.
    pub(super) fn delivered(&self, stream: &str, payload_field: &str) -> Envelope {
        // Claims store this, so its format must not change. An entry's id begins with its time.
        self.envelope(payload_field)
            .broker_id([stream, &self.id].join(":"))
    }

    pub(super) fn envelope(&self, payload_field: &str) -> Envelope {
        let (mut payload, mut headers) = (None, Headers::new());
        for [name, value] in self.fields.as_chunks().0 {
            if payload.is_none() && name == payload_field {
                payload = Some(value.clone());
            } else {
                headers.push(String::from_utf8_lossy(name), value.clone());
            }
        }
        let mut envelope = Envelope::new(payload.unwrap_or_else(|| as_json(&headers)));
        envelope.published_at = self.added_at();
        envelope.headers = headers;
        with_properties(envelope)
    }
}

/// Derives the properties from the fields, which are the headers.
pub(super) fn with_properties(mut envelope: Envelope) -> Envelope {
    read_properties(
        &mut envelope,
        [MESSAGE_ID, TYPE, CONTENT_TYPE, CORRELATION_ID],
    );
    envelope.key = property(&envelope.headers, KEY).or(envelope.key);
    envelope
}

/// Sorts the fields, because a producer may send them in a different order on a retry of the same payload.
fn as_json(fields: &Headers) -> Bytes {
    #[derive(Serialize)]
    #[serde(untagged)]
    enum Field<'a> {
        Text(&'a str),
        Bytes(&'a [u8]),
    }

    let field = |value| str::from_utf8(value).map_or(Field::Bytes(value), Field::Text);
    let object = BTreeMap::from_iter(fields.iter().map(|(name, value)| (name, field(value))));
    // Serializing text and bytes cannot fail.
    serde_json::to_vec(&object).unwrap_or_default().into()
}

/// Returns the fields for `XADD`. A property replaces any headers with the same name.
pub(super) fn fields(envelope: &Envelope) -> Vec<(&str, &[u8])> {
    let mut fields = vec![(PAYLOAD, &*envelope.payload)];
    fields.extend(envelope.headers.iter());
    for (name, property) in [
        (MESSAGE_ID, &envelope.id),
        (TYPE, &envelope.message_type),
        (CONTENT_TYPE, &envelope.content_type),
        (CORRELATION_ID, &envelope.correlation_id),
        (KEY, &envelope.key),
    ] {
        if let Some(value) = property {
            fields.retain(|(header, _)| !header.eq_ignore_ascii_case(name));
            fields.push((name, value.as_bytes()));
        }
    }
    fields
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::brokers::damage::{damaged, damaged_text};
    use proptest::prelude::*;

    fn entry(fields: &[(&str, &[u8])]) -> Entry {
        let fields = fields
            .iter()
            .flat_map(|(name, value)| [name.as_bytes(), value]);
        Entry {
            id: "2000-0".to_owned(),
            fields: fields.map(Bytes::copy_from_slice).collect(),
            earlier_deliveries: 0,
        }
    }

    #[test]
    fn no_header_takes_the_place_of_a_property_or_the_payload() {
        let mut sent = Envelope::new("body")
            .id("m-1")
            .message_type("Paid")
            .content_type("text/plain")
            .correlation_id("c-1")
            .key("acc-1")
            .header("Message-Id", "m-0")
            .header(PAYLOAD, "header");
        let received = entry(&fields(&sent)).envelope(PAYLOAD);
        assert_eq!(received.headers.get_str(PAYLOAD), Some("header"));
        sent.headers = received.headers.clone();
        sent.published_at = Some(UNIX_EPOCH + Duration::from_secs(2));
        assert_eq!(received, sent);
    }

    #[test]
    fn an_entry_without_the_payload_field_is_an_object_of_its_fields() {
        let flat = entry(&[("zip", b"007"), ("data", b"\xff\x01")]);
        assert_eq!(
            flat.envelope(PAYLOAD).payload,
            r#"{"data":[255,1],"zip":"007"}"#
        );
        assert_eq!(flat.envelope("data").payload, b"\xff\x01"[..]);
    }

    proptest! {
        #[test]
        fn any_fields_without_a_payload_become_a_json_object(
            id in damaged_text("[0-9]{1,20}-0"),
            fields in prop::collection::vec(damaged("message-id|type|key").prop_map(Bytes::from), 0..7),
        ) {
            let envelope = Entry { id, fields, earlier_deliveries: 0 }.envelope(PAYLOAD);
            let object: serde_json::Value = serde_json::from_slice(&envelope.payload)?;
            for (name, value) in BTreeMap::from_iter(envelope.headers.iter()) {
                let expected = str::from_utf8(value).map_or(value.into(), serde_json::Value::from);
                prop_assert_eq!(&object[name], &expected);
            }
        }
    }
}
