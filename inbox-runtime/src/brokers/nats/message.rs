//! Converts between JetStream messages and envelopes.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use async_nats::HeaderMap;
use async_nats::header::{HeaderName, HeaderValue};
use bytes::Bytes;
use inbox_core::__internal::CLOUD_EVENTS_JSON;
use inbox_core::Envelope;
use inbox_core::extract::Headers;

use crate::brokers::common::read_properties;

/// The header that JetStream uses for its own short-term deduplication. Most producers put their message id there.
pub(super) const DEDUPLICATION_ID: &str = "Nats-Msg-Id";

/// NATS has no message properties, so they travel in headers.
pub(super) const MESSAGE_ID: &str = "message-id";
const TYPE: &str = "type";
const CONTENT_TYPE: &str = "content-type";
const CORRELATION_ID: &str = "correlation-id";

/// A delivery's metadata, from its ack subject.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Delivered {
    /// The number of deliveries, including this one.
    pub(super) times: u64,
    /// The position in the stream.
    pub(super) sequence: u64,
    /// When the stream stored it.
    pub(super) stored_at: Option<SystemTime>,
}

impl Delivered {
    /// Parses `$JS.ACK.STREAM.CONSUMER.TIMES.SEQUENCE.CONSUMER_SEQUENCE.NANOSECONDS.PENDING`.
    ///
    /// Newer servers insert a domain and an account after `ACK`, and append more tokens (ADR-15).
    pub(super) fn read(reply: &str) -> Option<Self> {
        let tokens: Vec<&str> = reply.strip_prefix("$JS.ACK.")?.split('.').collect();
        let tokens = match tokens.len() {
            7 => tokens.get(2..)?,
            9.. => tokens.get(4..)?,
            _ => return None,
        };
        let nanoseconds = tokens.get(3)?.parse().ok()?;
        Some(Self {
            times: tokens.first()?.parse().ok()?,
            sequence: tokens.get(1)?.parse().ok()?,
            stored_at: UNIX_EPOCH.checked_add(Duration::from_nanos(nanoseconds)),
        })
    }

    pub(super) fn earlier(self) -> u32 {
        u32::try_from(self.times.saturating_sub(1)).unwrap_or(u32::MAX)
    }
}

/// The time tells a recreated stream apart, whose sequence starts again. Claims store the result, so its format must
/// not change.
pub(super) fn broker_id(stream: &str, sequence: u64, stored_at: SystemTime) -> Option<String> {
    let nanoseconds = stored_at.duration_since(UNIX_EPOCH).ok()?.as_nanos();
    Some(format!("{stream}:{sequence}:{nanoseconds}"))
}

pub(super) fn envelope(subject: &str, payload: impl Into<Bytes>, headers: Headers) -> Envelope {
    let mut envelope = Envelope::new(payload).key(subject);
    envelope.headers = headers;
    with_properties(envelope)
}

/// Derives the properties from the headers, the payload and the subject, which is the key.
pub(super) fn with_properties(mut envelope: Envelope) -> Envelope {
    let id_header = envelope
        .headers
        .get(MESSAGE_ID)
        .map_or(DEDUPLICATION_ID, |_| MESSAGE_ID);
    read_properties(
        &mut envelope,
        [id_header, TYPE, CONTENT_TYPE, CORRELATION_ID],
    );
    if is_unlabeled_event(&envelope) {
        envelope.content_type = Some(CLOUD_EVENTS_JSON.to_owned());
    }
    if envelope.type_name().is_none() {
        envelope.message_type = envelope.key.clone();
    }
    envelope
}

#[derive(serde::Deserialize)]
#[allow(dead_code)] // Only their presence and their types matter.
struct RequiredAttributes {
    specversion: String,
    id: String,
    source: String,
    r#type: String,
}

/// The NATS binding of CloudEvents 1.0.2 has no headers, so only the required attributes identify an event.
fn is_unlabeled_event(envelope: &Envelope) -> bool {
    if envelope.content_type.is_some()
        || [CONTENT_TYPE, "ce-id"]
            .iter()
            .any(|name| envelope.headers.get(name).is_some())
    {
        return false;
    }
    let text = std::str::from_utf8(&envelope.payload).unwrap_or_default();
    let text = text.trim_start_matches('\u{feff}');
    // The substring check avoids parsing other messages. Serde would also read a struct from an array.
    text.contains(r#""specversion""#)
        && text.trim_start().starts_with('{')
        && serde_json::from_str::<RequiredAttributes>(text).is_ok()
}

/// Returns the headers sorted by name, because the client's map has no stable order.
pub(super) fn read(map: &HeaderMap) -> Headers {
    let mut names: Vec<_> = map.iter().collect();
    names.sort_unstable_by(|(one, _), (other, _)| {
        AsRef::<str>::as_ref(*one).cmp(AsRef::<str>::as_ref(*other))
    });
    let mut headers = Headers::new();
    for (name, values) in names {
        let name: &str = name.as_ref();
        for value in values {
            headers.push(name, value.as_str().to_owned());
        }
    }
    headers
}

/// Returns the headers to publish, including the envelope's properties.
pub(super) fn headers(envelope: &Envelope) -> Result<HeaderMap, String> {
    let mut headers = HeaderMap::new();
    let mut add = |name: &str, value: &[u8]| {
        let wrong = |why: &str| format!("its header `{}` {why}", name.escape_debug());
        let value =
            std::str::from_utf8(value).map_err(|_| wrong("is not UTF-8, which NATS requires"))?;
        if value.trim() != value {
            return Err(wrong(
                "starts or ends with whitespace, which NATS would trim",
            ));
        }
        let value: HeaderValue = value
            .parse()
            .map_err(|_| wrong("contains a line break, which NATS does not allow"))?;
        if name.is_empty() {
            return Err(wrong("has a name that NATS does not allow"));
        }
        let name: HeaderName = name
            .parse()
            .map_err(|_| wrong("has a name that NATS does not allow"))?;
        if !headers.get_all(name.clone()).any(|other| *other == value) {
            headers.append(name, value);
        }
        Ok::<(), String>(())
    };
    for (name, value) in envelope.headers.iter() {
        if envelope.deduplication_id.is_none() || name != DEDUPLICATION_ID {
            add(name, value)?;
        }
    }
    for (name, property) in [
        (MESSAGE_ID, &envelope.id),
        (TYPE, &envelope.message_type),
        (CONTENT_TYPE, &envelope.content_type),
        (CORRELATION_ID, &envelope.correlation_id),
    ] {
        if let Some(value) = property {
            add(name, value.as_bytes())?;
        }
    }
    // A forwarded message keeps the deduplication id that it arrived with.
    let is_forwarded = [MESSAGE_ID, DEDUPLICATION_ID]
        .iter()
        .all(|name| envelope.headers.get(name).is_some());
    let default = envelope.id.as_ref().filter(|_| !is_forwarded);
    if let Some(id) = envelope.deduplication_id.as_ref().or(default) {
        add(DEDUPLICATION_ID, id.as_bytes())?;
    }
    let conflict =
        |name| format!("its header `{name}` differs from the message id; set only one of them");
    if let Some(id) = &envelope.id
        && envelope
            .headers
            .get_all(MESSAGE_ID)
            .any(|other| other != id.as_bytes())
    {
        return Err(conflict(MESSAGE_ID));
    }
    if headers.get_all(DEDUPLICATION_ID).count() > 1 {
        return Err(conflict(DEDUPLICATION_ID));
    }
    Ok(headers)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::brokers::damage::damaged_text;
    use proptest::prelude::*;

    fn received(headers: &[(&str, &str)]) -> Envelope {
        let mut map = HeaderMap::new();
        for (name, value) in headers {
            map.append(*name, *value);
        }
        envelope("orders.placed", "{}", read(&map))
    }

    #[test]
    fn the_ack_subject_is_read_in_each_of_its_forms() {
        let stored_at = UNIX_EPOCH.checked_add(Duration::from_nanos(1_700_000_000_123_456_789));
        for reply in [
            "$JS.ACK.ORDERS.billing.3.17.42.1700000000123456789.5",
            "$JS.ACK._.ACCOUNT.ORDERS.billing.3.17.42.1700000000123456789.5",
            "$JS.ACK.hub.ACCOUNT.ORDERS.billing.3.17.42.1700000000123456789.5.random.more",
        ] {
            let read = Delivered::read(reply).unwrap();
            assert_eq!(
                (read.times, read.sequence, read.stored_at),
                (3, 17, stored_at),
                "{reply}"
            );
            assert_eq!(read.earlier(), 2);
        }
        for other in [
            "",
            "_INBOX.a.b",
            "$JS.ACK.ORDERS.billing.3",
            "$JS.ACK.a.b.c.d.e.f.g",
        ] {
            assert_eq!(Delivered::read(other), None, "{other}");
        }
    }

    #[test]
    fn properties_are_read_from_headers() {
        let headers = [
            (MESSAGE_ID, "m-1"),
            ("type", "OrderPlaced"),
            ("Content-Type", "application/json"),
            ("correlation-id", "c-1"),
            ("x", "1"),
            ("x", "2"),
        ];
        let envelope = received(&headers);
        assert_eq!(envelope.id.as_deref(), Some("m-1"));
        assert_eq!(envelope.message_type.as_deref(), Some("OrderPlaced"));
        assert_eq!(envelope.content_type.as_deref(), Some("application/json"));
        assert_eq!(envelope.correlation_id.as_deref(), Some("c-1"));
        assert_eq!(envelope.key.as_deref(), Some("orders.placed"));
        assert_eq!(
            envelope.headers.get_all("x").collect::<Vec<_>>(),
            [b"1", b"2"]
        );
        assert_eq!(envelope.headers.get_str(MESSAGE_ID), Some("m-1"));
    }

    #[test]
    fn a_structured_event_needs_no_content_type() {
        let event = r#"{"specversion":"1.0","id":"1","source":"/shop","type":"T","data":7}"#;
        let read = envelope("orders.placed", event, Headers::new());
        assert_eq!(read.type_name().as_deref(), Some("T"));
        assert_eq!(&*read.body().unwrap(), b"7");
        for (payload, header) in [
            (event.to_owned(), ("CONTENT-TYPE", "application/json")),
            (event.to_owned(), ("ce-id", "2")),
            (format!(r#"{{"quoted":{event}}}"#), ("x", "")),
        ] {
            let other = envelope("orders.placed", payload, Headers::from_iter([header]));
            assert!(!other.is_structured_cloud_event(), "{header:?}");
        }
    }

    #[test]
    fn conflicting_header_values_do_not_become_a_property() {
        let twice = received(&[(MESSAGE_ID, "m-1"), (MESSAGE_ID, "m-2")]);
        assert_eq!(twice.id, None);
        assert_eq!(twice.headers.get_all(MESSAGE_ID).count(), 2);
        let alike = received(&[(MESSAGE_ID, "m-1"), (MESSAGE_ID, "m-1")]);
        assert_eq!(alike.id.as_deref(), Some("m-1"));
    }

    #[test]
    fn the_message_type_defaults_to_the_subject() {
        let type_of = |headers: &[(&str, &str)]| {
            let envelope = received(headers);
            envelope.type_name().map(|name| name.into_owned())
        };
        assert_eq!(type_of(&[]).as_deref(), Some("orders.placed"));
        assert_eq!(type_of(&[("type", "T")]).as_deref(), Some("T"));
        assert_eq!(type_of(&[("ce-type", "C")]).as_deref(), Some("C"));
    }

    #[test]
    fn a_published_message_round_trips() {
        let mut sent = Envelope::new("{}")
            .id("m-1")
            .message_type("T")
            .content_type("text/plain")
            .correlation_id("c-1")
            .key("orders.placed")
            .header("x", "ä")
            .header("x", "2");
        sent.deduplication_id = Some("d-1".to_owned());
        let back = envelope("orders.placed", "{}", read(&headers(&sent).unwrap()));
        assert_eq!(back.id, sent.id);
        assert_eq!(back.headers.get_str(DEDUPLICATION_ID), Some("d-1"));
        assert_eq!(back.message_type, sent.message_type);
        assert_eq!(back.content_type, sent.content_type);
        assert_eq!(back.correlation_id, sent.correlation_id);
        assert_eq!(back.headers.get_all("x").count(), 2);
        // Publishing it again, as a relay would, adds no headers.
        assert_eq!(headers(&back).unwrap().len(), headers(&sent).unwrap().len());
    }

    #[test]
    fn messages_that_nats_cannot_carry_are_rejected_before_sending() {
        for (envelope, says) in [
            (
                Envelope::new("").header("x", &b"\xff"[..]),
                "`x` is not UTF-8",
            ),
            (Envelope::new("").header("x", "a\r\nb: c"), "line break"),
            (Envelope::new("").header("x", " a"), "whitespace"),
            (Envelope::new("").header("x:y", "a"), "name"),
            (Envelope::new("").header("", "a"), "name"),
            (
                Envelope::new("").id("m-1").header(MESSAGE_ID, "m-2"),
                MESSAGE_ID,
            ),
            (
                Envelope::new("").id("m-1").header(DEDUPLICATION_ID, "m-2"),
                DEDUPLICATION_ID,
            ),
            (Envelope::new("").id("m-1\n"), MESSAGE_ID),
        ] {
            let problem = headers(&envelope).unwrap_err();
            assert!(problem.contains(says), "{says}: {problem}");
        }
    }

    #[test]
    fn only_an_object_with_string_attributes_is_an_event() {
        for payload in [
            r#"{"specversion":"1.0","id":1,"source":"shop","type":"paid"}"#,
            r#"["specversion","1","shop","paid"]"#,
        ] {
            assert!(!is_unlabeled_event(&Envelope::new(payload)), "{payload}");
        }
    }

    proptest! {
        #[test]
        fn any_ack_subject_is_read_or_rejected(reply in damaged_text(r"\$JS\.ACK(\.[0-9]{1,20}){6,10}")) {
            _ = Delivered::read(&reply).map(Delivered::earlier);
        }

        /// Building a `serde_json::Value` would fail at a depth of 128.
        #[test]
        fn any_event_is_recognized_without_building_its_data(depth in 1..1000_usize) {
            let data = "[".repeat(depth) + &"]".repeat(depth);
            let event = format!(r#"{{"specversion":"1.0","id":"1","source":"shop","type":"paid","data":{data}}}"#);
            prop_assert!(envelope("orders", event, Headers::new()).is_structured_cloud_event());
        }
    }
}
