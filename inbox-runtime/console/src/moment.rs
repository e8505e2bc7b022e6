//! The times that operators type into filters.

use std::str::FromStr;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use inbox_runtime::config::parse_duration;

/// A timestamp, a date, or an age such as `1h`.
#[derive(Debug, Clone, Copy)]
pub(super) enum Moment {
    At(SystemTime),
    /// The start of a day in UTC, the zone of every time that the console shows.
    Day(SystemTime),
    Ago(Duration),
}

impl Moment {
    /// A count and its action must pass the same `now`, or the action would reach rows that were not counted.
    pub(super) fn resolve(self, now: SystemTime) -> SystemTime {
        match self {
            Self::At(time) | Self::Day(time) => time,
            Self::Ago(age) => now.checked_sub(age).unwrap_or(UNIX_EPOCH),
        }
    }
}

/// Reads a time that must be exact.
pub(super) fn timestamp(text: &str) -> Result<SystemTime, &'static str> {
    match text.parse() {
        Ok(Moment::At(time)) => Ok(time),
        _ => Err("expected a timestamp with a time zone, such as 2026-12-24T02:00Z"),
    }
}

impl FromStr for Moment {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let text = text.trim();
        if let Some(age) = parse_duration(text) {
            return Ok(Self::Ago(age));
        }
        let parse = |text: &str| {
            text.parse::<jiff::Timestamp>()
                .and_then(SystemTime::try_from)
        };
        let day = parse(&format!("{text}T00:00Z")).map(Self::Day);
        parse(text).map(Self::At).or(day).or(Err(
            "expected an age, such as 30m, 1h or 7d, a date, or a timestamp with a time zone, such as 2026-12-24T02:00Z",
        ))
    }
}
