//! Converts between ticks and envelopes.

use std::time::SystemTime;

use inbox_core::__internal::MAX_ID_BYTES;
use inbox_core::Envelope;
use inbox_core::extract::{DecodeError, Incoming, Message};
use jiff::Timestamp;
use serde_json::{Value, json};

/// The longest schedule name that leaves room for the time in a message id.
pub(super) const MAX_NAME_BYTES: usize = MAX_ID_BYTES - "@2026-12-24T02:00:30Z".len();

/// The message that a [`Cron`](crate::brokers::cron::Cron) source sends for each scheduled time.
///
/// | Envelope field | Example |
/// |---|---|
/// | id | `settle@2026-12-24T02:00Z` (in UTC, with seconds only if they are not zero) |
/// | type and key | `settle` |
/// | payload | `{"at":"2026-12-24T02:00:00Z","name":"settle"}` |
///
/// To get the time as a type from your date and time crate, deserialize the payload into your own struct instead.
///
/// # Examples
///
/// ```
/// use inbox_runtime::brokers::cron::Tick;
/// use inbox_runtime::{HandlerError, Tx, inbox_handler};
///
/// #[inbox_handler(consumer = "settlement", from = "nightly")]
/// async fn settle(tick: Tick, tx: &mut Tx<sqlx::Postgres>) -> Result<(), HandlerError> {
///     println!("settling the payments up to {:?}", tick.at);
///     sqlx::query("CALL settle_payments()").execute(tx).await?;
///     Ok(())
/// }
/// # fn main() {}
/// ```
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Tick {
    /// The name of the schedule.
    pub name: String,
    /// The scheduled time. Use this instead of the current time, because a tick may be caught up, retried or replayed
    /// much later.
    pub at: SystemTime,
}

impl Tick {
    /// Creates a tick, so that a test can call a handler directly.
    ///
    /// # Examples
    ///
    /// ```
    /// # use inbox_runtime::brokers::cron::Tick;
    /// let tick = Tick::new("settle", std::time::SystemTime::now());
    /// ```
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
                "the message is not a tick; set the handler's `from` to the name of its `Cron` source",
            )
        })
    }
}

/// All versions of this crate must produce the same id and payload for a tick, so neither format may change.
pub(crate) fn envelope(name: &str, at: Timestamp) -> Envelope {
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
