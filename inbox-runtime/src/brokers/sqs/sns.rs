//! Unwraps the JSON that SNS adds to a message when raw message delivery is off.

use std::collections::BTreeMap;

use base64::prelude::{BASE64_STANDARD, Engine as _};
use bytes::Bytes;
use serde::Deserialize;

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Wrapper {
    r#type: String,
    topic_arn: String,
    message: String,
    message_id: Option<String>,
    subject: Option<String>,
    message_attributes: Option<BTreeMap<String, Attribute>>,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Attribute {
    r#type: String,
    value: String,
}

/// Returns the original message and its attributes if `body` is an SNS notification.
pub(super) fn unwrap(body: &str) -> Option<(String, Vec<(String, Bytes)>)> {
    // The substring check avoids parsing other messages. Serde would also read a struct from an array.
    if !body.contains(r#""TopicArn""#) || !body.trim_start().starts_with('{') {
        return None;
    }
    let wrapper: Wrapper = serde_json::from_str(body).ok()?;
    if wrapper.r#type != "Notification" {
        return None;
    }
    let mut attributes = Vec::new();
    for (name, attribute) in wrapper.message_attributes.unwrap_or_default() {
        let value = if attribute.r#type.starts_with("Binary") {
            BASE64_STANDARD.decode(attribute.value).ok()?
        } else {
            attribute.value.into()
        };
        attributes.push((name, value.into()));
    }
    for (name, value) in [
        ("sns-message-id", wrapper.message_id),
        ("sns-topic-arn", Some(wrapper.topic_arn)),
        ("sns-subject", wrapper.subject),
    ] {
        attributes.extend(value.map(|value| (name.to_owned(), value.into())));
    }
    Some((wrapper.message, attributes))
}
