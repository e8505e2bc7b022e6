//! Line charts of a consumer's history.
//!
//! Plotting crates draw a picture of a fixed size, whose labels shrink on a phone. Here, positions are percentages, so
//! only the lines stretch. Colors and hovering are in `consumer.css`, because the CSP forbids inline styles.

use std::time::{SystemTime, UNIX_EPOCH};

use inbox_runtime::admin::{History, HistoryPoint};
use maud::{Html, html};

use crate::format::number;

/// A short history fills the chart's width, down to this number of steps.
const MIN_STEPS: u64 = 12;

/// The number of time labels that fit on a phone.
const MAX_TIME_LABELS: u64 = 5;

/// A line's name, its CSS class, and its value at a point if that is known.
type Series = (&'static str, &'static str, fn(&HistoryPoint) -> Option<f64>);

struct Chart {
    title: &'static str,
    unit: &'static str,
    /// The vertical axis reaches at least this value.
    min_top: f64,
    format: fn(f64) -> String,
    series: &'static [Series],
}

const CHARTS: [Chart; 4] = [
    Chart {
        title: "Throughput",
        unit: "per second",
        min_top: 0.1,
        format: amount,
        series: &[
            ("processed", "processed", |it| {
                Some(rate(it.counts.processed, it))
            }),
            ("duplicates", "duplicates", |it| {
                Some(rate(it.counts.duplicates, it))
            }),
        ],
    },
    Chart {
        title: "Backlog",
        unit: "messages",
        min_top: 4.0,
        format: amount,
        series: &[("backlog", "backlog", |it| Some(it.backlog? as f64))],
    },
    Chart {
        title: "Handler time",
        unit: "",
        min_top: 0.001,
        format: seconds,
        series: &[
            ("median", "processed", |it| Some(it.median?.as_secs_f64())),
            ("p99", "slowest", |it| Some(it.p99?.as_secs_f64())),
        ],
    },
    Chart {
        title: "Failures",
        unit: "per minute",
        min_top: 1.0,
        format: amount,
        series: &[
            ("attempts", "attempts", |it| {
                Some(60.0 * rate(it.counts.failures, it))
            }),
            ("dead letters", "failures", |it| {
                Some(60.0 * rate(it.counts.dead_letters, it))
            }),
        ],
    },
];

/// One step of the time axis.
struct Step<'h> {
    /// Seconds since the Unix epoch.
    time: u64,
    /// `None` if no process reported.
    point: Option<&'h HistoryPoint>,
}

/// Renders the charts. They end at `now`, so a consumer that stopped reporting leaves a gap.
pub(super) fn charts(history: &History, now: SystemTime) -> Html {
    let Some(oldest) = history.points.first() else {
        return html! { p.empty { "No process has reported this consumer in this period." } };
    };
    let length = history.step.as_secs().max(1);
    let index = |time: SystemTime| {
        time.duration_since(UNIX_EPOCH)
            .unwrap_or_default()
            .as_secs()
            / length
    };
    let first = index(oldest.time).min(index(now).saturating_sub(MIN_STEPS - 1));
    let steps = Vec::from_iter((first..=index(now)).map(|step| Step {
        time: step * length,
        point: history.points.iter().find(|it| index(it.time) == step),
    }));
    html! {
        div.plots { @for chart in &CHARTS { (chart.render(&steps, length)) } }
        p.note.plots-note { "▼ Processes started. A gap means no data. Times are in UTC." }
    }
}

impl Chart {
    /// `length` is the length of a step in seconds.
    fn render(&self, steps: &[Step<'_>], length: u64) -> Html {
        let values = |(_, _, value): &Series| {
            Vec::from_iter(steps.iter().map(|it| it.point.and_then(value)))
        };
        let max = self
            .series
            .iter()
            .flat_map(values)
            .flatten()
            .reduce(f64::max);
        let (interval, top) = value_axis(max.unwrap_or_default().max(self.min_top));
        let label_interval = time_interval(steps.len() as u64 * length);
        let summary = max.map_or("No data".to_owned(), |max| {
            format!("Peaks at {}", (self.format)(max))
        });
        html! {
            figure.plot {
                figcaption { strong { (self.title) } " " span.note { (self.unit) } }
                p.keys { @for (name, class, _) in self.series { span class=(class) { (name) } } }
                svg role="img" aria-label=(summary) {
                    @if max.is_none() {
                        text x="50%" y="50%" { (summary) }
                    } @else {
                        @for value in (0..=(top / interval).round() as u32).map(|tick| f64::from(tick) * interval) {
                            @let y = percent(1.0 - value / top);
                            line x2="100%" y1=(y) y2=(y) {}
                            text.value x="-8" y=(y) dy="4" { ((self.format)(value)) }
                        }
                    }
                    @for (x, step) in steps.iter().enumerate().filter(|(_, it)| it.time % label_interval < length) {
                        text x=(percent((x as f64 + 0.5) / steps.len() as f64)) y="100%" dy="18" { (clock(step.time)) }
                    }
                    svg viewBox={ "-0.5 0 " (steps.len()) " 100" } preserveAspectRatio="none" {
                        @for series in self.series.iter().rev() { g class=(series.1) { (lines(&values(series), top)) } }
                    }
                }
                div.steps { @for step in steps { (self.readout(step, length)) } }
            }
        }
    }

    /// Renders the strip of the chart that shows a step's values while the user points at it.
    fn readout(&self, step: &Step<'_>, length: u64) -> Html {
        let starts = step.point.map_or(0, |it| it.starts);
        html! {
            div.started[starts > 0] data-step=(step.time) {
                p.keys {
                    time {
                        @if starts > 0 { "▼ " (starts) " started · " }
                        (clock(step.time)) @if length < 60 { (format!(":{:02}", step.time % 60)) }
                    }
                    @for (name, class, value) in self.series {
                        span class=(class) {
                            (name) " " b { (step.point.and_then(value).map_or("no data".to_owned(), self.format)) }
                        }
                    }
                }
            }
        }
    }
}

/// Draws each run of known values as a line over a shaded area. A run ends in a dot, so a single value is visible.
fn lines(values: &[Option<f64>], top: f64) -> Html {
    let position = |(x, value): (usize, &Option<f64>)| {
        value.map(|it| (x, format!("{x},{:.1}", 100.0 * (1.0 - it / top))))
    };
    let known = Vec::from_iter(values.iter().enumerate().filter_map(position));
    html! {
        @for run in known.chunk_by(|left, right| left.0 + 1 == right.0) {
            @let points = Vec::from_iter(run.iter().map(|(_, point)| point.as_str()));
            path.area d={ "M" (points.join(" ")) "V100H" (run[0].0) } {}
            polyline points=(points.join(" ")) {}
            path.dot d={ "M" (points[points.len() - 1]) "h.001" } {}
        }
    }
}

/// Returns a round distance between at most five labels, and the highest label. `max` must be positive.
fn value_axis(max: f64) -> (f64, f64) {
    let power = 10_f64.powf((max / 4.0).log10().floor());
    let factor = [1.0, 2.0, 5.0]
        .into_iter()
        .find(|it| it * power * 4.0 >= max);
    let interval = factor.unwrap_or(10.0) * power;
    (interval, (max / interval).ceil() * interval)
}

/// Returns a round number of seconds between the labels of an axis that covers `span` seconds.
fn time_interval(span: u64) -> u64 {
    let mut minutes = [1, 2, 5, 10, 15, 30, 60, 120, 180].into_iter();
    60 * minutes
        .find(|it| it * 60 * MAX_TIME_LABELS >= span)
        .unwrap_or(360)
}

fn rate(count: u64, point: &HistoryPoint) -> f64 {
    count as f64 / point.duration.as_secs_f64()
}

fn percent(fraction: f64) -> String {
    format!("{:.2}%", 100.0 * fraction)
}

fn clock(time: u64) -> String {
    format!("{:02}:{:02}", time / 3600 % 24, time / 60 % 60)
}

/// Formats a value to fit next to an axis, like `0.017`, `12.5`, `19,282` or `1.5M`.
fn amount(value: f64) -> String {
    match value {
        1e6.. => format!("{}M", amount(value / 1e6)),
        100.0.. => number(value.round() as u64),
        1.0.. => ((value * 10.0).round() / 10.0).to_string(),
        _ => ((value * 1000.0).round() / 1000.0).to_string(),
    }
}

fn seconds(value: f64) -> String {
    match value {
        0.0 => "0".to_owned(),
        1.0.. => format!("{} s", amount(value)),
        _ => format!("{} ms", amount(value * 1000.0)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_unknown_value_interrupts_the_line_and_zero_does_not() {
        let drawn = lines(&[Some(4.0), Some(0.0), None, Some(2.0)], 4.0).into_string();
        assert!(drawn.contains(r#"points="0,0.0 1,100.0""#), "{drawn}");
        assert!(drawn.contains(r#"points="3,50.0""#), "{drawn}");
    }

    #[test]
    fn the_value_axis_has_round_labels_and_covers_the_peak() {
        for (max, expected) in [
            (0.1, ["0.05", "0.1"]),
            (4.0, ["1", "4"]),
            (21.0, ["10", "30"]),
            (19_282.0, ["5,000", "20,000"]),
            (1_200_000.0, ["500,000", "1.5M"]),
        ] {
            let (interval, top) = value_axis(max);
            assert_eq!([interval, top].map(amount), expected, "{max}");
        }
    }
}
