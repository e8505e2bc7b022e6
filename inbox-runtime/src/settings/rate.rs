//! The rate of a rate limit.

use std::time::Duration;

use crate::wording::parse_duration;

/// Calls do not arrive exactly as they were spaced, so a service that counts in a sliding window would refuse some.
const MAX_MARGIN: Duration = Duration::from_millis(50);

const MAX_PERIOD: Duration = Duration::from_hours(366 * 24);

/// How many calls a [rate limit](crate::InboxBuilder::rate_limit) allows in a period, across all processes.
///
/// The calls are spaced evenly, without bursts, so `per_minute(600)` allows one about every 100 milliseconds. To allow
/// for calls that are delayed on their way, the period is stretched by 5%, but by at most 50 milliseconds.
///
/// In [settings](crate::config::InboxSettings), a rate is written like `"10/s"`, `"600/m"` or `"100/10s"`.
///
/// # Examples
///
/// ```
/// # use std::time::Duration;
/// use inbox_runtime::config::Rate;
///
/// assert_eq!(Rate::per_minute(600), Rate::new(600, Duration::from_secs(60)));
/// ```
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Rate {
    calls: u32,
    period: Duration,
}

impl Rate {
    /// How late a call may start. The period is stretched by as much, so late calls do not exceed the rate either.
    pub(crate) const PERMIT_LIFETIME: Duration = MAX_MARGIN;

    /// Allows `calls` in each `period`.
    ///
    /// [`build`](crate::InboxBuilder::build) fails if `calls` is zero, or if `period` is not between 1 millisecond and
    /// 366 days.
    ///
    /// # Examples
    ///
    /// ```
    /// # use std::time::Duration;
    /// let rate = inbox_runtime::config::Rate::new(5_000, Duration::from_hours(1));
    /// ```
    #[must_use]
    pub const fn new(calls: u32, period: Duration) -> Self {
        Self { calls, period }
    }

    /// Allows `calls` in each second.
    ///
    /// # Examples
    ///
    /// ```
    /// let rate = inbox_runtime::config::Rate::per_second(10);
    /// ```
    #[must_use]
    pub const fn per_second(calls: u32) -> Self {
        Self::new(calls, Duration::from_secs(1))
    }

    /// Allows `calls` in each minute.
    ///
    /// # Examples
    ///
    /// ```
    /// let rate = inbox_runtime::config::Rate::per_minute(600);
    /// ```
    #[must_use]
    pub const fn per_minute(calls: u32) -> Self {
        Self::new(calls, Duration::from_mins(1))
    }

    /// Reads a count, a slash, and a duration or its unit.
    pub(crate) fn parse(text: &str) -> Option<Self> {
        let (calls, period) = text.split_once('/')?;
        let period = match period.trim() {
            "sec" | "second" => "s",
            "min" | "minute" => "m",
            "hour" => "h",
            "day" => "d",
            other => other,
        };
        let period = parse_duration(period).or_else(|| parse_duration(&format!("1{period}")))?;
        Some(Self::new(calls.trim().parse().ok()?, period))
    }

    /// Writes the rate as the settings do.
    pub(crate) fn text(self) -> String {
        let units = [
            (86_400_000, "d"),
            (3_600_000, "h"),
            (60_000, "m"),
            (1_000, "s"),
        ];
        let millis = self.period.as_millis();
        let unit = units
            .into_iter()
            .find(|(size, _)| millis.is_multiple_of(*size));
        match unit.unwrap_or((1, "ms")) {
            (size, unit) if size == millis => format!("{}/{unit}", self.calls),
            (size, unit) => format!("{}/{}{unit}", self.calls, millis / size),
        }
    }

    /// Returns the time between two permits.
    pub(crate) fn interval(self) -> Duration {
        let stretched = self.period.saturating_add(MAX_MARGIN.min(self.period / 20));
        stretched / self.calls.max(1)
    }

    /// Describes what is wrong with the rate, as the rest of a sentence about its limit.
    pub(crate) fn problem(self) -> Option<String> {
        let period = self.period;
        if self.calls == 0 {
            return Some(
                "allows 0 calls; allow at least 1, and to stop all calls, pause the consumer"
                    .to_owned(),
            );
        }
        (period < Duration::from_millis(1) || period > MAX_PERIOD).then(|| {
            format!("has a period of {period:?}; use one between 1 millisecond and 366 days")
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    #[rustfmt::skip]
    fn a_rate_is_a_count_and_a_period() {
        let every = |calls, seconds| Some(Rate::new(calls, Duration::from_secs(seconds)));
        for (text, expected) in [
            ("10/s",       every(10, 1)),
            (" 10 / s ",   every(10, 1)),
            ("600/m",      every(600, 60)),
            ("600/min",    every(600, 60)),
            ("10/second",  every(10, 1)),
            ("100/10s",    every(100, 10)),
            ("5000/d",     every(5000, 86_400)),
            ("10",         None),
            ("10/",        None),
            ("0.5/s",      None),
            ("1,000/s",    None),
            ("-1/s",       None),
            ("10/1.5s",    None),
            ("10/month",   None),
        ] {
            assert_eq!(Rate::parse(text), expected, "{text}");
            assert_eq!(expected.and_then(|it| Rate::parse(&it.text())), expected, "{text}");
        }
    }
}
