//! Evaluates a cron expression in a time zone.

use croner::parser::{CronParser, FixedTimeRule, Seconds, Year};
use jiff::Timestamp;
use jiff::tz::{TimeZone, TimeZoneDatabase};

pub(super) struct Schedule {
    expression: croner::Cron,
    zone: TimeZone,
}

impl Schedule {
    /// Parses the expression and the time zone, and reports the errors of both.
    pub(super) fn new(expression: &str, zone: &str) -> Result<Self, Vec<String>> {
        let zone = TimeZoneDatabase::bundled().get(zone).map_err(|_| {
            format!(
                "the time zone {zone:?} is unknown; use an IANA name, such as \"Europe/Berlin\""
            )
        });
        match (parse(expression), zone) {
            (Ok(expression), Ok(zone)) => Ok(Self { expression, zone }),
            (expression, zone) => Err(expression.err().into_iter().chain(zone.err()).collect()),
        }
    }

    /// Returns the last tick before `time`.
    pub(super) fn before(&self, time: Timestamp) -> Option<Timestamp> {
        let local = time.to_zoned_datetime(self.zone.clone());
        let previous = self.expression.find_previous_occurrence(&local, false);
        Some(previous.ok()?.timestamp())
    }

    /// Returns the first tick after `time`. Ticks fall on whole seconds.
    pub(super) fn after(&self, time: Timestamp) -> Option<Timestamp> {
        let local = time.to_zoned_datetime(self.zone.clone());
        let next = self.expression.find_next_occurrence(&local, false).ok()?;
        Some(next.timestamp())
    }
}

fn parse(text: &str) -> Result<croner::Cron, String> {
    let parser = CronParser::builder()
        .seconds(Seconds::Optional)
        .year(Year::Disallowed)
        // Makes `30 2,14 * * *` tick twice a day, even when daylight saving time starts or ends.
        .fixed_time_rule(FixedTimeRule::NoWildcard)
        .build();
    let expression = parser.parse(text).map_err(|error| {
        format!(
            "{text:?} is not a cron expression ({}); specify the minute, hour, day, month and weekday, \
             as in \"0 2 * * *\"",
            error.to_string().trim_end_matches('.')
        )
    })?;
    let start = Timestamp::UNIX_EPOCH.to_zoned_datetime(TimeZone::UTC);
    match expression.find_next_occurrence(&start, true) {
        Ok(_) => Ok(expression),
        Err(_) => Err(format!(
            "the cron expression {text:?} never ticks; use a day that exists in the month, or `L` for the last day"
        )),
    }
}

#[cfg(test)]
mod tests {
    use std::iter::successors;

    use super::*;

    /// Berlin skips the hour from 02:00 on March 29, 2026, and repeats it on October 25. Both happen at 01:00 UTC.
    #[test]
    fn daily_schedules_tick_once_and_intervals_continue_across_dst_changes() {
        let (spring, autumn) = ("2026-03-29T00:00:00.5Z", "2026-10-25T00:00:00.5Z");
        for (expression, start, expected) in [
            ("30 2 * * *", spring, ["01:00:00Z", "00:30:00Z"]),
            ("30 2,14 * * *", spring, ["01:00:00Z", "12:30:00Z"]),
            ("30 2,14 * * *", autumn, ["00:30:00Z", "13:30:00Z"]),
            ("30 * * * *", spring, ["00:30:00Z", "01:30:00Z"]),
            ("30 * * * *", autumn, ["00:30:00Z", "01:30:00Z"]),
            ("@daily", autumn, ["23:00:00Z", "23:00:00Z"]),
            ("* * * * * *", autumn, ["00:00:01Z", "00:00:02Z"]),
        ] {
            let schedule = Schedule::new(expression, "Europe/Berlin").unwrap();
            let ticks = successors(start.parse().ok(), |time| schedule.after(*time));
            let times: Vec<_> = ticks
                .skip(1)
                .take(2)
                .map(|at| at.to_string().split_off("2026-03-29T".len()))
                .collect();
            assert_eq!(times, expected, "{expression} from {start}");
        }
    }
}
