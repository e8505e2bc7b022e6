//! Reads a message's due time from its envelope.

use std::borrow::Cow;
use std::time::SystemTime;

use jiff::Timestamp;
use jiff::civil::DateTime;
use jiff::fmt::temporal::Pieces;

use super::body::unreadable_at;
use super::envelope::{Envelope, UnreadablePayload};
use super::identify::IdProblem;
use super::place::Place;
use super::pointer::Found;

/// September 2001. A smaller number is probably a delay or a date without hyphens, and would be due immediately.
pub(super) const MIN_SECONDS: i64 = 1_000_000_000;

/// The error returned when a message's due time is invalid. Its text names the header or pointer, but not the value.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("`{from}` {problem}; send a time like `2026-12-24T02:00:00Z`, or seconds since 1970")]
pub struct InvalidTime {
    from: Place,
    problem: Problem,
}

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(super) enum Problem {
    #[error("is not a time")]
    NoTime,
    #[error("has no offset from UTC")]
    NoOffset,
    #[error("is too far in the future")]
    TooLate,
    #[error("is too large for seconds, and may be milliseconds")]
    TooLarge,
    #[error("is too small for a time, and may be a delay")]
    TooSmall,
    #[error("has several different values")]
    Several,
    #[error("cannot be read: {0}")]
    Unreadable(#[from] UnreadablePayload),
}

impl Envelope {
    /// Returns the time before which this message must not be processed, or `None` if the value is absent or null.
    ///
    /// The value must be an RFC 3339 time such as `2026-12-24T03:00:00+01:00`, or seconds since 1970, which may have a
    /// fraction. The values that serializers write for an unset time, `0` and `0001-01-01T00:00:00Z`, count as
    /// times in the past. The result is never earlier than 1970.
    ///
    /// # Errors
    ///
    /// Returns an error for any other value. This includes a time without an offset or after December 30, 9999, and a
    /// number that is large enough to be milliseconds or small enough to be a delay.
    ///
    /// # Examples
    ///
    /// ```
    /// # use inbox_core::*;
    /// let envelope = Envelope::new("{}").header("x-due", "2026-12-24T02:00:00Z");
    /// assert!(envelope.not_before(&Place::header("x-due"))?.is_some());
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    pub fn not_before(&self, from: &Place) -> Result<Option<SystemTime>, InvalidTime> {
        self.time_in(from)
            .and_then(|text| text.as_deref().map(parse).transpose())
            .map_err(|problem| InvalidTime {
                from: from.clone(),
                problem,
            })
    }

    pub(super) fn time_in(&self, place: &Place) -> Result<Option<Cow<'_, str>>, Problem> {
        match place {
            Place::Header(name) => self.time_in_header(name),
            Place::Payload(pointer) => self.time_in_payload(pointer),
            _ => self.read(place).map_err(|problem| match problem {
                IdProblem::Ambiguous { .. } => Problem::Several,
                _ => unreadable_at(self, place).map_or(Problem::NoTime, Problem::Unreadable),
            }),
        }
    }

    fn time_in_header(&self, name: &str) -> Result<Option<Cow<'_, str>>, Problem> {
        let mut values = self.headers.get_all(name);
        match values.next() {
            None => Ok(None),
            Some(first) if values.any(|other| other != first) => Err(Problem::Several),
            Some(only) => Ok(Some(String::from_utf8_lossy(only))),
        }
    }

    fn time_in_payload(&self, pointer: &str) -> Result<Option<Cow<'_, str>>, Problem> {
        match self.find(pointer)? {
            None | Some(Found::Null) => Ok(None),
            Some(Found::Text(text) | Found::Fraction(text)) => Ok(Some(text.into())),
            Some(Found::Several) => Err(Problem::Several),
            Some(_) => Err(Problem::NoTime),
        }
    }
}

pub(super) fn parse(text: &str) -> Result<SystemTime, Problem> {
    let text = text.trim();
    let time = match number(text) {
        Some(seconds) => from_seconds(seconds)?,
        None => text.parse().map_err(|_| match Pieces::parse(text) {
            Ok(pieces) if pieces.offset().is_none() => Problem::NoOffset,
            Ok(pieces) if pieces.date().year() == DateTime::MAX.year() => Problem::TooLate,
            _ => Problem::NoTime,
        })?,
    };
    SystemTime::try_from(time.max(Timestamp::UNIX_EPOCH)).map_err(|_| Problem::TooLate)
}

/// Parses a number in any of JSON's notations.
pub(super) fn number(text: &str) -> Option<f64> {
    text.parse().ok().filter(|number: &f64| number.is_finite())
}

fn from_seconds(seconds: f64) -> Result<Timestamp, Problem> {
    if seconds > 0.0 && seconds < MIN_SECONDS as f64 {
        return Err(Problem::TooSmall);
    }
    // Without rounding, the nearest float to `.987` would be truncated to 986 milliseconds.
    let microseconds = (seconds.max(0.0) * 1e6).round();
    Timestamp::from_microsecond(microseconds as i64).map_err(|_| Problem::TooLarge)
}

#[cfg(test)]
mod tests {
    use std::time::{Duration, UNIX_EPOCH};

    use super::*;

    /// 2026-12-24T02:00:00Z in milliseconds.
    const EVE: u64 = 1_798_077_600_000;

    fn at(millis: u64) -> SystemTime {
        UNIX_EPOCH + Duration::from_millis(millis)
    }

    #[test]
    fn a_time_is_rfc_3339_or_seconds_and_nothing_is_guessed() {
        for (text, expected) in [
            ("2026-12-24T02:00:00Z", Ok(EVE)),
            ("2026-12-24t03:00:00.25+01:00", Ok(EVE + 250)),
            ("2026-12-23 21:00:00-05:00", Ok(EVE)),
            (" 1798077600\n", Ok(EVE)),
            ("1798077600.987", Ok(EVE + 987)),
            ("1.798077600987E9", Ok(EVE + 987)),
            ("0.5", Err(Problem::TooSmall)),
            ("1e300", Err(Problem::TooLarge)),
            ("NaN", Err(Problem::NoTime)),
            ("0", Ok(0)),
            ("-9223372036854775808", Ok(0)),
            ("0001-01-01T00:00:00Z", Ok(0)),
            ("1798077600000", Err(Problem::TooLarge)),
            ("5000", Err(Problem::TooSmall)),
            ("20261224", Err(Problem::TooSmall)),
            ("2026-12-24T02:00:00", Err(Problem::NoOffset)),
            ("2026-12-24", Err(Problem::NoOffset)),
            ("9999-12-31T23:59:59-01:00", Err(Problem::TooLate)),
            ("+010000-01-01T00:00:00Z", Err(Problem::NoTime)),
            ("2026-02-30T02:00:00Z", Err(Problem::NoTime)),
            ("", Err(Problem::NoTime)),
        ] {
            assert_eq!(parse(text), expected.map(at), "{text}");
        }
    }

    #[test]
    fn a_missing_time_is_none_and_an_invalid_one_reports_its_location() {
        let envelope = Envelope::new(r#"{"due": 1798077600, "never": null, "soon": true}"#)
            .header("X-Due", "2026-12-24T02:00:00Z")
            .header("twice", "1798077600")
            .header("twice", "1798077601");
        for from in [&Place::header("x-due"), &Place::payload("/due")] {
            assert_eq!(envelope.not_before(from), Ok(Some(at(EVE))), "{from}");
        }
        for from in [
            &Place::header("other"),
            &Place::payload("/other"),
            &Place::payload("/never"),
        ] {
            assert_eq!(envelope.not_before(from), Ok(None), "{from}");
        }
        for (from, start) in [
            (
                &Place::header("twice"),
                "`header:twice` has several different",
            ),
            (
                &Place::payload("/soon"),
                "`payload:/soon` is not a time; send",
            ),
        ] {
            let error = envelope.not_before(from).unwrap_err().to_string();
            assert!(error.starts_with(start), "{error}");
        }
    }
}
