//! Conversions between Kafka records and envelopes.

use std::fmt::Write as _;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use bytes::Bytes;
use inbox_core::__internal::key_text;
use inbox_core::Envelope;
use rdkafka::message::{Header, Headers, Message, OwnedHeaders};

use crate::brokers::common::read_properties;

/// Kafka has no message properties, so they travel in headers.
pub(super) const ID: &str = "message-id";
const TYPE: &str = "message-type";
const CORRELATION_ID: &str = "correlation-id";
const CONTENT_TYPE: &str = "content-type";
pub(super) const PROPERTIES: [&str; 4] = [ID, TYPE, CONTENT_TYPE, CORRELATION_ID];

/// Headers for the parts of a record that an envelope has no field for.
const KEY: &str = "kafka-key";
const TOMBSTONE: &str = "kafka-tombstone";

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum OrderedBy {
    Key,
    Partition,
}

pub(super) fn envelope(record: &impl Message, ordered_by: OrderedBy) -> Envelope {
    let payload = record.payload().unwrap_or_default();
    let mut envelope = Envelope::new(Bytes::copy_from_slice(payload));
    if record.payload().is_none() {
        envelope.headers.push(TOMBSTONE, "true");
    }
    if let (OrderedBy::Partition, Some(key)) = (ordered_by, record.key()) {
        envelope.headers.push(KEY, Bytes::copy_from_slice(key));
    }
    for Header { key, value } in record.headers().into_iter().flat_map(readable) {
        match value {
            Some(value) => envelope.headers.push(key, Bytes::copy_from_slice(value)),
            None => envelope.headers.push_null(key),
        }
    }
    read_properties(&mut envelope, PROPERTIES);
    envelope.broker_id = Some(broker_id(record));
    envelope.key = match ordered_by {
        OrderedBy::Key => record.key().map(key_text),
        OrderedBy::Partition => Some(format!("{}/{}", record.topic(), record.partition())),
    };
    envelope.published_at = match record.timestamp() {
        rdkafka::Timestamp::CreateTime(milliseconds) => u64::try_from(milliseconds)
            .ok()
            .and_then(|milliseconds| UNIX_EPOCH.checked_add(Duration::from_millis(milliseconds))),
        _ => None,
    };
    envelope
}

/// The timestamp tells a recreated topic apart, whose offsets start again. Claims store the result, so its format must
/// not change.
fn broker_id(record: &impl Message) -> String {
    let (topic, partition, offset) = (record.topic(), record.partition(), record.offset());
    let timestamp = record.timestamp().to_millis().unwrap_or(-1);
    // `format!` would grow the string several times, for every record.
    let mut id = String::with_capacity(topic.len() + 40);
    let _ = write!(id, "{topic}:{partition}:{offset}:{timestamp}");
    id
}

/// Replaces a header whose name is not UTF-8 with a placeholder. Brokers accept such names, but rdkafka 0.40 panics
/// on any safe access to the header.
fn readable(headers: &impl Headers) -> impl Iterator<Item = Header<'_, &[u8]>> {
    (0..headers.count()).filter_map(|index| {
        let mark = Header {
            key: "\u{fffd}",
            value: None,
        };
        catch_unwind(AssertUnwindSafe(|| headers.try_get(index))).unwrap_or(Some(mark))
    })
}

pub(super) fn headers(envelope: &Envelope) -> Result<OwnedHeaders, String> {
    let mut headers = OwnedHeaders::new();
    for (key, value) in envelope.headers.entries() {
        if key.contains('\0') {
            return Err("the name of one of its headers contains U+0000".to_owned());
        }
        headers = headers.insert(Header { key, value });
    }
    for (key, property) in [
        (ID, &envelope.id),
        (TYPE, &envelope.message_type),
        (CONTENT_TYPE, &envelope.content_type),
        (CORRELATION_ID, &envelope.correlation_id),
    ] {
        let Some(property) = property else {
            continue;
        };
        let mut is_there = false;
        for value in envelope.headers.get_all(key) {
            if value != property.as_bytes() {
                return Err(format!(
                    "its header `{key}` differs from the envelope field that is sent in that header"
                ));
            }
            is_there = true;
        }
        if !is_there {
            let value = Some(property.as_str());
            headers = headers.insert(Header { key, value });
        }
    }
    Ok(headers)
}

/// Milliseconds since 1970.
pub(super) fn timestamp(published_at: SystemTime) -> Option<i64> {
    let since = published_at.duration_since(UNIX_EPOCH).ok()?;
    i64::try_from(since.as_millis()).ok()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::brokers::damage::damaged;
    use proptest::prelude::*;
    use rdkafka::Timestamp;
    use rdkafka::message::OwnedMessage;

    fn record(payload: Option<&[u8]>, key: Option<&[u8]>, headers: OwnedHeaders) -> OwnedMessage {
        OwnedMessage::new(
            payload.map(<[u8]>::to_vec),
            key.map(<[u8]>::to_vec),
            "orders".to_owned(),
            Timestamp::CreateTime(1_000),
            3,
            17,
            Some(headers),
        )
    }

    fn read(record: &OwnedMessage) -> Envelope {
        envelope(record, OrderedBy::Key)
    }

    #[test]
    fn a_published_record_round_trips() {
        let published = Envelope::new("{}")
            .id("m-1")
            .message_type("OrderPlaced")
            .content_type("application/json")
            .correlation_id("c-1")
            .header("traceparent", "00-1")
            .key("acc-1");
        let sent = record(Some(b"{}"), Some(b"acc-1"), headers(&published).unwrap());
        let read = read(&sent);
        assert_eq!(read.id.as_deref(), Some("m-1"));
        assert_eq!(read.message_type.as_deref(), Some("OrderPlaced"));
        assert_eq!(read.content_type.as_deref(), Some("application/json"));
        assert_eq!(read.correlation_id.as_deref(), Some("c-1"));
        assert_eq!(read.key.as_deref(), Some("acc-1"));
        assert_eq!(read.published_at, Some(UNIX_EPOCH + Duration::from_secs(1)));
        // A received envelope can be published again unchanged.
        let again = record(Some(b"{}"), None, headers(&read).unwrap());
        assert_eq!(again.headers().unwrap().count(), 5);
    }

    #[test]
    fn null_bodies_and_headers_are_distinguished_from_empty_ones() {
        let nothing: Option<&[u8]> = None;
        let headers = OwnedHeaders::new().insert(Header {
            key: ID,
            value: nothing,
        });
        let read = read(&record(None, None, headers));
        assert!(read.payload.is_empty());
        assert_eq!(read.id, None);
        let kept: Vec<_> = read.headers.entries().collect();
        assert_eq!(kept, [(TOMBSTONE, Some(&b"true"[..])), (ID, None)]);
        assert_eq!(super::headers(&read).unwrap().get(1).value, None);
        assert_eq!(read.key, None);
    }

    #[test]
    fn property_lookup_is_case_insensitive() {
        let sent = Envelope::new("")
            .header("Content-Type", "application/cloudevents+json")
            .header("MESSAGE-TYPE", "T");
        let read = read(&record(Some(b"{}"), None, headers(&sent).unwrap()));
        assert!(read.is_structured_cloud_event());
        assert_eq!(read.message_type.as_deref(), Some("T"));
    }

    #[test]
    fn an_ambiguous_id_does_not_become_a_property() {
        let twice = |a: &str, b: &str| {
            let headers = [a, b].iter().fold(OwnedHeaders::new(), |headers, value| {
                headers.insert(Header {
                    key: ID,
                    value: Some(*value),
                })
            });
            read(&record(Some(b""), None, headers)).id
        };
        assert_eq!(twice("m-1", "m-2"), None);
        assert_eq!(twice("m-1", "m-1").as_deref(), Some("m-1"));
    }

    #[test]
    fn a_partition_orders_its_records() {
        let record = record(Some(b""), Some(b"acc-1"), OwnedHeaders::new());
        let read = envelope(&record, OrderedBy::Partition);
        assert_eq!(read.broker_id.as_deref(), Some("orders:3:17:1000"));
        assert_eq!(read.key.as_deref(), Some("orders/3"));
        assert_eq!(read.headers.get_str(KEY), Some("acc-1"));
    }

    #[test]
    fn a_header_that_contradicts_a_property_is_rejected() {
        let envelope = Envelope::new("").id("m-1").header(ID, "m-2");
        let problem = headers(&envelope).unwrap_err();
        assert!(problem.contains(ID), "{problem}");
    }

    proptest! {
        #[test]
        fn any_record_has_a_storable_key_and_an_unaltered_id(
            key in damaged(Just("acc-1")),
            id in damaged(Just("m-1")),
            time in any::<i64>(),
        ) {
            let headers = OwnedHeaders::new().insert(Header { key: ID, value: Some(&id) });
            let envelope = read(&record(None, Some(&key), headers).set_timestamp(Timestamp::CreateTime(time)));
            prop_assert!(envelope.key.is_some_and(|key| !key.contains('\0')));
            prop_assert_eq!(envelope.id, String::from_utf8(id).ok());
        }
    }
}
