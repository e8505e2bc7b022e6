//! Converts between SQS messages and envelopes.

use std::collections::HashMap;
use std::time::{Duration, UNIX_EPOCH};

use aws_sdk_sqs::error::BuildError;
use aws_sdk_sqs::types::{
    Message, MessageAttributeValue, MessageSystemAttributeName as System,
    SendMessageBatchRequestEntry,
};
use base64::prelude::{BASE64_STANDARD, Engine as _};
use bytes::Bytes;
use inbox_core::adapter::{Delivery, SettleToken};
use inbox_core::extract::Headers;
use inbox_core::{BoxError, Envelope};
use sha2::{Digest as _, Sha256};

use super::sns;
use crate::brokers::common::read_properties;

/// SQS has no message properties, so they travel in attributes.
pub(super) const MESSAGE_ID: &str = "message-id";
const TYPE: &str = "type";
const CONTENT_TYPE: &str = "content-type";
const CORRELATION_ID: &str = "correlation-id";
const KEY: &str = "inbox-key";

/// Marks a body that encodes a payload that SQS does not allow. The value is `base64` or `empty`.
const BODY: &str = "inbox-body";
/// Holds the headers that cannot be attributes.
const PACKED: &str = "inbox-headers";

const MAX_ATTRIBUTES: usize = 10;

pub(super) fn delivery(
    message: Message,
    token: SettleToken,
    keeps_sns_envelopes: bool,
) -> Delivery {
    let attributes = message.message_attributes.into_iter().flatten();
    let attributes =
        attributes.map(|(name, value)| (name, Bytes::copy_from_slice(bytes_of(&value))));
    let sent = Envelope::new(message.body.unwrap_or_default());
    let mut envelope = envelope(sent, attributes.collect(), keeps_sns_envelopes);
    envelope.broker_id = message.message_id;
    let mut system = message.attributes.unwrap_or_default();
    envelope.key = envelope.key.or(system.remove(&System::MessageGroupId));
    if let Some(id) = system.remove(&System::MessageDeduplicationId) {
        envelope.headers.push("sqs-deduplication-id", id);
    }
    let number = |name| system.get(&name)?.parse::<u64>().ok();
    envelope.published_at = number(System::SentTimestamp)
        .and_then(|sent| UNIX_EPOCH.checked_add(Duration::from_millis(sent)));
    let earlier = number(System::ApproximateReceiveCount)
        .map(|count| u32::try_from(count.saturating_sub(1)).unwrap_or(u32::MAX));
    Delivery::new(envelope, token)
        .redelivered(earlier > Some(0))
        .earlier_deliveries(earlier)
}

pub(super) fn bytes_of(attribute: &MessageAttributeValue) -> &[u8] {
    match attribute.binary_value() {
        Some(bytes) => bytes.as_ref(),
        None => attribute.string_value().unwrap_or_default().as_bytes(),
    }
}

/// Completes an envelope that has the message's body. Invalid `inbox-*` attributes are kept as headers, so that they
/// show in the dead letter.
pub(super) fn envelope(
    mut envelope: Envelope,
    mut attributes: Vec<(String, Bytes)>,
    keeps_sns_envelopes: bool,
) -> Envelope {
    // SNS adds no attributes to a wrapped notification. With attributes, it is a payload that a producer forwarded.
    if attributes.is_empty()
        && envelope.headers.is_empty()
        && !keeps_sns_envelopes
        && let Some((body, published)) =
            str::from_utf8(&envelope.payload).ok().and_then(sns::unwrap)
    {
        (envelope.payload, attributes) = (body.into(), published);
    }
    // The client's map has no stable order. Packed values sort last, because they follow the attribute of their name.
    attributes.sort_by(|(one, _), (other, _)| (one == PACKED, one).cmp(&(other == PACKED, other)));
    for (name, value) in attributes {
        match (name.as_str(), &*value) {
            (BODY, b"empty") => envelope.payload.clear(),
            (BODY, b"base64") if let Ok(bytes) = BASE64_STANDARD.decode(&envelope.payload) => {
                envelope.payload = bytes.into();
            }
            (KEY, key) if let Ok(key) = str::from_utf8(key) => envelope.key = Some(key.to_owned()),
            (PACKED, json) if unpack(json, &mut envelope.headers).is_some() => {}
            _ => envelope.headers.push(name, value),
        }
    }
    read_properties(
        &mut envelope,
        [MESSAGE_ID, TYPE, CONTENT_TYPE, CORRELATION_ID],
    );
    envelope
}

fn unpack(json: &[u8], headers: &mut Headers) -> Option<()> {
    for (name, value) in serde_json::from_slice::<Vec<(String, Option<String>)>>(json).ok()? {
        match value {
            Some(value) => headers.push(name, BASE64_STANDARD.decode(value).ok()?),
            None => headers.push_null(name),
        }
    }
    Some(())
}

/// Returns the batch entry that publishes `envelope`.
pub(super) fn entry(
    place: usize,
    envelope: &Envelope,
    is_fifo: bool,
) -> Result<SendMessageBatchRequestEntry, BoxError> {
    let mut entry = SendMessageBatchRequestEntry::builder().id(place.to_string());
    let mut attributes = HashMap::new();
    let key = envelope.key.as_deref().filter(|key| !key.is_empty());
    if is_fifo {
        // A message without an id gets a random one, so that SQS never drops it as a duplicate.
        let id = envelope.id.as_deref().filter(|id| !id.trim().is_empty());
        let id = id.map_or_else(|| fastrand::u128(..).to_string(), fifo_name);
        let deduplication_id = envelope.deduplication_id.as_deref();
        entry = entry
            .message_group_id(key.map_or_else(|| id.clone(), fifo_name))
            .message_deduplication_id(deduplication_id.map_or(id, fifo_name));
    }
    if let Some(key) = key.filter(|_| key != entry.get_message_group_id().as_deref()) {
        attributes.insert(KEY.to_owned(), attribute(key.as_bytes())?);
    }
    let (body, form) = match text(&envelope.payload) {
        Some(text) => (text.to_owned(), None),
        None if envelope.payload.is_empty() => ("-".to_owned(), Some("empty")),
        None => (BASE64_STANDARD.encode(&envelope.payload), Some("base64")),
    };
    if let Some(form) = form {
        attributes.insert(BODY.to_owned(), attribute(form.as_bytes())?);
    }
    add_headers(envelope, &mut attributes)?;
    let entry = entry.set_message_attributes(Some(attributes));
    Ok(entry.message_body(body).build()?)
}

fn add_headers(
    envelope: &Envelope,
    attributes: &mut HashMap<String, MessageAttributeValue>,
) -> Result<(), BoxError> {
    // Properties come first, so that they are always plain attributes. Each replaces any headers with the same name.
    let properties = [
        (MESSAGE_ID, &envelope.id),
        (TYPE, &envelope.message_type),
        (CONTENT_TYPE, &envelope.content_type),
        (CORRELATION_ID, &envelope.correlation_id),
    ];
    let properties = properties
        .into_iter()
        .filter_map(|(name, value)| Some((name, Some(value.as_ref()?.as_bytes()))));
    let is_property = |name: &str| {
        properties
            .clone()
            .any(|(other, _)| other.eq_ignore_ascii_case(name))
    };
    let others = envelope
        .headers
        .entries()
        .filter(|(name, _)| !is_property(name));
    let headers: Vec<_> = properties.clone().chain(others).collect();

    let is_crowded = attributes.len() + headers.len() > MAX_ATTRIBUTES;
    let room = MAX_ATTRIBUTES - usize::from(is_crowded);
    let mut packed = Vec::new();
    for (place, &(name, value)) in headers.iter().enumerate() {
        let fits = attributes.len() < room
            && is_attribute_name(name)
            && !headers[..place]
                .iter()
                .any(|(earlier, _)| earlier.eq_ignore_ascii_case(name));
        if let Some(value) = value.filter(|value| fits && !value.is_empty()) {
            attributes.insert(name.to_owned(), attribute(value)?);
        } else {
            packed.push((name, value.map(|value| BASE64_STANDARD.encode(value))));
        }
    }
    if !packed.is_empty() {
        attributes.insert(PACKED.to_owned(), attribute(&serde_json::to_vec(&packed)?)?);
    }
    Ok(())
}

fn attribute(value: &[u8]) -> Result<MessageAttributeValue, BuildError> {
    let attribute = MessageAttributeValue::builder();
    match text(value) {
        Some(text) => attribute.data_type("String").string_value(text).build(),
        None => attribute
            .data_type("Binary")
            .binary_value(value.into())
            .build(),
    }
}

/// Returns `bytes` as text if SQS allows it. SQS allows the XML 1.0 characters (API reference, `SendMessage`).
fn text(bytes: &[u8]) -> Option<&str> {
    let is_allowed = |c| matches!(c, '\t' | '\n' | '\r' | ' '..='\u{fffd}' | '\u{10000}'..);
    let text = str::from_utf8(bytes).ok()?;
    (!text.trim().is_empty() && text.chars().all(is_allowed)).then_some(text)
}

/// Follows the section "Message metadata" of the SQS developer guide.
fn is_attribute_name(name: &str) -> bool {
    let is_allowed = |c: char| c.is_ascii_alphanumeric() || matches!(c, '_' | '-');
    let is_reserved = name.split_once('.').is_some_and(|(first, _)| {
        first.eq_ignore_ascii_case("aws") || first.eq_ignore_ascii_case("amazon")
    });
    name.len() <= 256
        && !is_reserved
        && ![KEY, BODY, PACKED].contains(&name)
        && name
            .split('.')
            .all(|part| !part.is_empty() && part.chars().all(is_allowed))
}

/// Hashes `name` unless it is a valid group or deduplication id, which has up to 128 visible ASCII characters.
fn fifo_name(name: &str) -> String {
    if name.len() <= 128 && name.bytes().all(|byte| byte.is_ascii_graphic()) {
        name.to_owned()
    } else {
        BASE64_STANDARD.encode(Sha256::digest(name))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::brokers::damage::{damaged, damaged_text};
    use proptest::prelude::*;

    fn received(entry: SendMessageBatchRequestEntry, keeps_sns_envelopes: bool) -> Envelope {
        let group = entry
            .message_group_id
            .map(|group| (System::MessageGroupId, group));
        let message = Message::builder()
            .message_id("made-by-sqs")
            .body(entry.message_body)
            .set_message_attributes(entry.message_attributes)
            .set_attributes(Some(group.into_iter().collect()));
        let mut delivery = delivery(message.build(), SettleToken::new(1), keeps_sns_envelopes);
        assert_eq!(delivery.envelope.broker_id.take().unwrap(), "made-by-sqs");
        delivery.envelope
    }

    fn sent(envelope: &Envelope) -> SendMessageBatchRequestEntry {
        entry(0, envelope, false).unwrap()
    }

    #[test]
    fn only_headers_that_cannot_be_attributes_are_packed_and_all_arrive() {
        let plain = || Envelope::new("{}");
        let numbered =
            |count| (0..count).fold(plain(), |so_far, n| so_far.header(format!("{n:x}"), "v"));
        let mut null = plain();
        null.headers.push_null("a");
        for (envelope, expected) in [
            (numbered(10), "0 1 2 3 4 5 6 7 8 9"),
            (numbered(11), "0 1 2 3 4 5 6 7 8 inbox-headers"),
            (plain().header("a.b", &b"\xff"[..]), "a.b"),
            (plain().header("z", "2").header("Z", "1"), "inbox-headers z"),
            (plain().header("a", "").header("a", "1"), PACKED),
            (plain().header("a b", "v").header("a..b", "v"), PACKED),
            (plain().header("AWS.a", "v").header(BODY, "empty"), PACKED),
            (null, PACKED),
        ] {
            let entry = sent(&envelope);
            let mut names: Vec<_> = entry
                .message_attributes()
                .unwrap()
                .keys()
                .cloned()
                .collect();
            names.sort();
            assert_eq!(names.join(" "), expected);
            assert_eq!(received(entry, false), envelope);
        }
    }

    #[test]
    fn any_key_and_id_fit_a_fifo_queue() {
        for (name, is_kept) in [("acc-1", true), ("a ü", false), (&"x".repeat(129), false)] {
            let envelope = Envelope::new("{}")
                .key(name)
                .id(name)
                .header("Message-Id", "inherited");
            let entry = entry(0, &envelope, true).unwrap();
            assert_eq!(entry.message_group_id() == Some(name), is_kept);
            assert_eq!(entry.message_group_id, entry.message_deduplication_id);
            let arrived = received(entry, false);
            assert_eq!((arrived.key, arrived.id), (envelope.key, envelope.id));
        }
    }

    #[test]
    fn only_sns_envelopes_are_unwrapped_and_their_ids_are_opt_in() {
        let wrapped = r#"{"Type":"Notification","MessageId":"made-by-sns","TopicArn":"arn","Message":"{\"a\": 1}",
            "MessageAttributes":{"b":{"Type":"Binary","Value":"/w=="}}}"#;
        let (by_default, on_request) = (false, true);
        let arrived = received(sent(&Envelope::new(wrapped)), by_default);
        assert_eq!(arrived.payload, r#"{"a": 1}"#);
        assert_eq!(arrived.headers.get("b"), Some(&b"\xff"[..]));
        assert_eq!(
            arrived.headers.get_str("sns-message-id"),
            Some("made-by-sns")
        );
        assert_eq!(arrived.id, None);

        for (envelope, keeps_sns_envelopes, id) in [
            (Envelope::new(wrapped), on_request, None),
            (Envelope::new(wrapped).id("m-1"), by_default, Some("m-1")),
            (
                Envelope::new(wrapped.replace("Notification", "Other")),
                by_default,
                None,
            ),
        ] {
            let arrived = received(sent(&envelope), keeps_sns_envelopes);
            assert_eq!(arrived.payload, envelope.payload);
            assert_eq!(arrived.id.as_deref(), id);
        }
    }

    #[test]
    fn an_array_is_not_a_notification() {
        assert!(sns::unwrap(r#"["Notification","TopicArn","1",null,null,null]"#).is_none());
    }

    fn notification(other: &str) -> String {
        let attributes = r#""MessageAttributes":{"a":{"Type":"Binary","Value":"/w=="}}"#;
        format!(
            r#"{{"Type":"Notification","TopicArn":"arn","Message":"1",{attributes},"Other":{other}}}"#
        )
    }

    proptest! {
        #[test]
        fn any_payload_and_header_arrive_unchanged(
            payload in damaged(Just("{}")),
            name in damaged_text("a|aws\\.a|inbox-(key|body|headers)"),
            value in damaged("base64|empty"),
        ) {
            let envelope = Envelope::new(payload).header(name, value);
            prop_assert_eq!(received(sent(&envelope), false), envelope);
        }

        #[test]
        fn any_packed_headers_leave_the_payload_alone(packed in damaged(Just(r#"[["a","/w=="],["b",null]]"#))) {
            let attributes = vec![(PACKED.to_owned(), packed.into())];
            prop_assert_eq!(envelope(Envelope::new("{}"), attributes, false).payload, "{}");
        }

        #[test]
        fn any_notification_is_unwrapped_or_left_alone(body in damaged_text(Just(notification("0")))) {
            prop_assert!(sns::unwrap(&body).is_none_or(|(message, _)| message.len() < body.len()));
        }

        /// Building a `serde_json::Value` would fail at a depth of 128.
        #[test]
        fn any_notification_is_unwrapped_without_building_its_other_members(depth in 1..1000_usize) {
            let other = "[".repeat(depth) + &"]".repeat(depth);
            prop_assert!(sns::unwrap(&notification(&other)).is_some());
        }
    }
}
