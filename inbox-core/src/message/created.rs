//! Reads a message's creation time from its id or its envelope.
//!
//! Partitioned claims are keyed by the result, so the time that a value stands for must never change.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use uuid::Uuid;

use super::envelope::Envelope;
use super::id::MessageId;
use super::place::Place;
use super::time;

/// How far a creation time may be ahead of the local clock: one hour.
pub const MAX_CREATED_AHEAD: Duration = Duration::from_hours(1);

const MAX_SHOWN_CHARS: usize = 100;

const ULID_LENGTH: usize = 26;
const ULID_DIGITS: &str = "0123456789ABCDEFGHJKMNPQRSTVWXYZ";
/// The number of bits that follow the milliseconds in both a ULID and a UUIDv7.
const BITS_AFTER_TIME: u32 = 80;

/// The error returned when a message has no valid creation time. Its text names the place and the value.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("the creation time from `{from}` {problem}{}", .found.as_ref().map(|text| format!(": {text:?}")).unwrap_or_default())]
pub struct InvalidCreatedAt {
    from: Place,
    problem: Problem,
    found: Option<String>,
}

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
enum Problem {
    #[error("is missing")]
    Missing,
    #[error("is missing, because the id does not end with a UUIDv7 or a ULID")]
    NotInId,
    #[error("is a placeholder for an unset time")]
    Unset,
    #[error("is more than an hour in the future")]
    Ahead,
    #[error(transparent)]
    Other(#[from] time::Problem),
}

impl Envelope {
    /// Returns the time at which this message was created, truncated to whole milliseconds.
    ///
    /// `id` is the message's id, for [`Place::TimeInId`]. A time from any other place must be an RFC 3339 time such as
    /// `2025-12-24T03:00:00+01:00`, or seconds or milliseconds since 1970, with or without a fraction.
    ///
    /// # Errors
    ///
    /// Returns an error if the time is missing, malformed, or more than an hour after the local clock.
    /// The values that serializers write for an unset time, such as `0` and `0001-01-01T00:00:00Z`, are also errors.
    ///
    /// # Examples
    ///
    /// ```
    /// # use inbox_core::*;
    /// let id = MessageId::new("017f22e2-79b0-7cc3-98c4-dc0c0c07398f")?;
    /// let envelope = Envelope::new(r#"{"placed_at": "2022-02-22T19:22:22Z"}"#);
    /// assert_eq!(
    ///     envelope.created_at(&Place::TimeInId, &id)?,
    ///     envelope.created_at(&Place::payload("/placed_at"), &id)?,
    /// );
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    pub fn created_at(&self, from: &Place, id: &MessageId) -> Result<SystemTime, InvalidCreatedAt> {
        let invalid = |problem, found: Option<&str>| InvalidCreatedAt {
            from: from.clone(),
            problem,
            found: found.map(shortened),
        };
        let signed = self.without_unsigned();
        let text = match from {
            Place::TimeInId => Ok(Some(id.as_str().into())),
            _ => signed.time_in(from),
        };
        let text = text
            .map_err(|problem| invalid(problem.into(), None))?
            .ok_or_else(|| invalid(Problem::Missing, None))?;
        let millis = match from {
            Place::TimeInId => millis_in_id(&text).ok_or(Problem::NotInId),
            _ => parse_millis(&text),
        };
        millis
            .and_then(|millis| check(millis, SystemTime::now()))
            .map_err(|problem| invalid(problem, Some(&text)))
    }
}

fn parse_millis(text: &str) -> Result<u64, Problem> {
    let since_epoch = time::parse(text)?
        .duration_since(UNIX_EPOCH)
        .unwrap_or_default();
    since_epoch
        .as_millis()
        .try_into()
        .map_err(|_| Problem::Ahead)
}

fn check(millis: u64, now: SystemTime) -> Result<SystemTime, Problem> {
    if millis == 0 {
        return Err(Problem::Unset);
    }
    UNIX_EPOCH
        .checked_add(Duration::from_millis(millis))
        .filter(|time| *time <= now + MAX_CREATED_AHEAD)
        .ok_or(Problem::Ahead)
}

fn millis_in_id(id: &str) -> Option<u64> {
    // Without a separator, the end of any long hexadecimal id could pass for a ULID.
    let suffix = |length: usize| {
        let (prefix, suffix) = id.split_at_checked(id.len().checked_sub(length)?)?;
        (!prefix.ends_with(char::is_alphanumeric)).then_some(suffix)
    };
    let bits = [uuid::fmt::Hyphenated::LENGTH, uuid::fmt::Simple::LENGTH]
        .into_iter()
        .find_map(|length| uuid_v7(suffix(length)?))
        .or_else(|| ulid(suffix(ULID_LENGTH)?))?;
    (bits >> BITS_AFTER_TIME).try_into().ok()
}

fn uuid_v7(text: &str) -> Option<u128> {
    let uuid = Uuid::try_parse(text).ok()?;
    (uuid.get_version_num() == 7).then(|| uuid.as_u128())
}

fn ulid(text: &str) -> Option<u128> {
    text.chars().try_fold(0_u128, |bits, digit| {
        let digit = ULID_DIGITS.find(digit.to_ascii_uppercase())?;
        Some(bits.checked_mul(32)? + digit as u128)
    })
}

fn shortened(text: &str) -> String {
    let mut chars = text.chars();
    let mut start: String = chars.by_ref().take(MAX_SHOWN_CHARS).collect();
    start.extend(chars.next().map(|_| '…'));
    start
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::__internal::CLOUD_EVENTS_JSON;

    /// 2022-02-22T19:22:22Z, the time of the example in RFC 9562.
    const THEN: u64 = 1_645_557_742_000;

    fn at(millis: u64) -> SystemTime {
        UNIX_EPOCH + Duration::from_millis(millis)
    }

    #[test]
    fn an_id_has_a_time_if_it_ends_with_a_uuid_v7_or_a_ulid() {
        for (id, expected) in [
            ("017F22E2-79B0-7CC3-98C4-DC0C0C07398F", Some(THEN)),
            (
                "eu/5:/shop:017f22e2-79b0-7cc3-98c4-dc0c0c07398f",
                Some(THEN),
            ),
            ("evt_017f22e279b07cc398c4dc0c0c07398f", Some(THEN)),
            ("01ARYZ6S41TSV4RRFFQ69G5FAV", Some(1_469_918_176_385)),
            ("evt_01aryz6s41tsv4rrffq69g5fav", Some(1_469_918_176_385)),
            ("017f22e2-79b0-4cc3-98c4-dc0c0c07398f", None),
            ("017f220179b04cc398c4dc0c0c07398f", None),
            ("017f22e2-79b0-7cc3-98c4-dc0c0c07398f-1", None),
            ("81ARYZ6S41TSV4RRFFQ69G5FAV", None),
            ("01ARYZ6S41TSV4RRFFQ69G5FAU", None),
            ("€€€€€€€€€€€€€", None),
            ("7", None),
        ] {
            assert_eq!(millis_in_id(id), expected, "{id}");
        }
    }

    #[test]
    fn a_creation_time_is_whole_milliseconds_and_neither_unset_nor_ahead() {
        for (text, expected) in [
            ("2022-02-22T20:22:22.250999+01:00", Ok(THEN + 250)),
            ("1645557742", Ok(THEN)),
            ("1645557742.987", Ok(THEN + 987)),
            ("1645557742250.5", Ok(THEN + 250)),
            (" 1645557742250\n", Ok(THEN + 250)),
            ("2022-02-22T20:22:22Z", Ok(THEN + 3_600_000)),
            ("2022-02-22T20:22:22.001Z", Err(Problem::Ahead)),
            ("1645557742000000", Err(time::Problem::TooLarge.into())),
            ("0", Err(Problem::Unset)),
            ("-1", Err(Problem::Unset)),
            ("0001-01-01T00:00:00Z", Err(Problem::Unset)),
            ("2022-02-22T19:22:22", Err(time::Problem::NoOffset.into())),
        ] {
            let time = parse_millis(text).and_then(|millis| check(millis, at(THEN)));
            assert_eq!(time, expected.map(at), "{text}");
        }
    }

    #[test]
    fn every_place_is_read() {
        let id = MessageId::new("017f22e2-79b0-7cc3-98c4-dc0c0c07398f").unwrap();
        let binary = Envelope::new(r#"{"at": 1645557742000, "s": 1645557742.0}"#)
            .header("ce-time", "2022-02-22T19:22:22Z");
        let structured =
            Envelope::new(r#"{"time": "2022-02-22T19:22:22Z"}"#).content_type(CLOUD_EVENTS_JSON);
        for (envelope, from) in [
            (&binary, &Place::TimeInId),
            (&binary, &Place::header("CE-Time")),
            (&binary, &Place::payload("/at")),
            (&binary, &Place::payload("/s")),
            (&binary, &Place::CloudEventTime),
            (&structured, &Place::CloudEventTime),
        ] {
            assert_eq!(envelope.created_at(from, &id), Ok(at(THEN)), "{from}");
        }
    }

    #[test]
    fn an_error_names_the_place_and_the_value() {
        let id = MessageId::new("m-1").unwrap();
        let envelope = Envelope::new(r#"{"at": "2999-01-01T00:00:00Z"}"#)
            .header("long", "é".repeat(1000))
            .header("twice", "1645557742")
            .header("twice", "1645557743");
        for (from, end) in [
            (&Place::TimeInId, r#"a UUIDv7 or a ULID: "m-1""#),
            (&Place::CloudEventTime, "`cloudevents` is missing"),
            (&Place::header("twice"), "has several different values"),
            (&Place::header("long"), "éé…\""),
            (&Place::payload("/at"), r#"future: "2999-01-01T00:00:00Z""#),
        ] {
            let error = envelope.created_at(from, &id).unwrap_err().to_string();
            assert!(error.contains(&format!("`{from}`")), "{error}");
            assert!(error.ends_with(end), "{error}");
        }
    }
}
