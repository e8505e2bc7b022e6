//! Unwraps the JSON that SNS adds to a message when raw message delivery is off.

use base64::prelude::{BASE64_STANDARD, Engine as _};
use bytes::Bytes;
use serde_json::Value;

/// Returns the original message and its attributes if `body` is an SNS notification.
pub(super) fn unwrap(body: &str) -> Option<(String, Vec<(String, Bytes)>)> {
    // This check avoids parsing other messages.
    if !body.contains(r#""TopicArn""#) {
        return None;
    }
    let wrapper: Value = body.parse().ok()?;
    if wrapper["Type"] != "Notification" || !wrapper["TopicArn"].is_string() {
        return None;
    }
    let mut attributes = Vec::new();
    for (name, attribute) in wrapper["MessageAttributes"]
        .as_object()
        .into_iter()
        .flatten()
    {
        let value = attribute["Value"].as_str()?;
        let value = if attribute["Type"].as_str()?.starts_with("Binary") {
            BASE64_STANDARD.decode(value).ok()?
        } else {
            value.into()
        };
        attributes.push((name.clone(), value.into()));
    }
    for (name, member) in [
        ("sns-message-id", "MessageId"),
        ("sns-topic-arn", "TopicArn"),
        ("sns-subject", "Subject"),
    ] {
        if let Some(value) = wrapper[member].as_str() {
            attributes.push((name.to_owned(), value.to_owned().into()));
        }
    }
    Some((wrapper["Message"].as_str()?.to_owned(), attributes))
}
