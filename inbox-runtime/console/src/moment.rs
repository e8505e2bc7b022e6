//! The times that operators type into filters.

use std::str::FromStr;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use inbox_runtime::config::parse_duration;

/// A timestamp, or an age such as `1h`.
#[derive(Debug, Clone, Copy)]
pub(super) enum Moment {
    At(SystemTime),
    Ago(Duration),
}

impl Moment {
    /// A count and its action must pass the same `now`, or the action would reach rows that were not counted.
    pub(super) fn resolve(self, now: SystemTime) -> SystemTime {
        match self {
            Self::At(time) => time,
            Self::Ago(age) => now.checked_sub(age).unwrap_or(UNIX_EPOCH),
        }
    }
}

impl FromStr for Moment {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        if let Some(age) = parse_duration(text) {
            return Ok(Self::Ago(age));
        }
        let time = text
            .parse::<jiff::Timestamp>()
            .and_then(SystemTime::try_from);
        time.map(Self::At).or(Err(
            "expected an age, such as 30m, 1h or 7d, or a timestamp with a time zone, such as 2026-12-24T02:00Z",
        ))
    }
}
