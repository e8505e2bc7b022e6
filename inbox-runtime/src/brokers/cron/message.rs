//! A tick as a message.

use std::time::SystemTime;

use inbox_core::{DecodeError, Envelope, Incoming, MAX_ID_BYTES, Message};
use jiff::Timestamp;
use serde_json::{Value, json};

/// The most bytes of a schedule's name that leave room for the time in an id.
pub(super) const MAX_NAME_BYTES: usize = MAX_ID_BYTES - "@2026-12-24T02:00:30Z".len();

/// The message of a [`Cron`](crate::brokers::Cron) source.
///
/// | in the envelope | value |
/// |---|---|
/// | id | `settle@2026-12-24T02:00Z`: in UTC, and with seconds only where they are not zero |
/// | type and key | `settle` |
/// | payload | `{"at":"2026-12-24T02:00:00Z","name":"settle"}` |
///
/// A type of your own can be decoded from that payload instead, with the time of the date crate that you use.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Tick {
    /// The name of the schedule.
    pub name: String,
    /// When it was due. Use this instead of the current time: a tick may be caught up, retried or replayed much later.
    pub at: SystemTime,
}

impl Tick {
    /// A tick with which a test calls its handler.
    #[must_use]
    pub fn new(name: impl Into<String>, at: SystemTime) -> Self {
        Self {
            name: name.into(),
            at,
        }
    }

    fn read(body: &Value) -> Option<Self> {
        let at: Timestamp = body.get("at")?.as_str()?.parse().ok()?;
        Some(Self::new(body.get("name")?.as_str()?, at.try_into().ok()?))
    }
}

impl Message for Tick {
    fn decode(incoming: &Incoming<'_>) -> Result<Self, DecodeError> {
        Self::read(&Value::decode(incoming)?).ok_or_else(|| {
            DecodeError::new(
                "the message is not a tick; name the handler's `Cron` source with `from`",
            )
        })
    }
}

/// Instances of all versions must make the same id and the same bytes of a tick, so neither form may change.
pub(super) fn envelope(name: &str, at: Timestamp) -> Envelope {
    let form = match at.as_second() % 60 {
        0 => "%Y-%m-%dT%H:%MZ",
        _ => "%Y-%m-%dT%H:%M:%SZ",
    };
    let mut envelope = Envelope::new(json!({ "at": at.to_string(), "name": name }).to_string())
        .id(format!("{name}@{}", at.strftime(form)))
        .message_type(name)
        .key(name)
        .content_type("application/json");
    envelope.published_at = at.try_into().ok();
    envelope
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn id_and_payload_keep_their_form() {
        for (at, id) in [
            ("2026-12-24T02:00:00Z", "settle@2026-12-24T02:00Z"),
            ("2026-12-24T02:00:30Z", "settle@2026-12-24T02:00:30Z"),
        ] {
            let envelope = envelope("settle", at.parse().unwrap());
            assert_eq!(envelope.id.unwrap(), id);
            assert_eq!(
                envelope.payload,
                format!(r#"{{"at":"{at}","name":"settle"}}"#)
            );
        }
    }
}
