//! Generates `docs/snapshot.svg`: panels of throughput over time, with a line for each run.

use super::{Curves, Runs, duration_of};
use crate::stopwatch::Taken;
use crate::svg;

const LEFT: f64 = 48.0;
const TOP: f64 = 66.0;
const BOTTOM: f64 = 246.0;
const PANEL: f64 = 268.0;
const WIDTH: f64 = 215.0;

const LEGEND: [(&str, &str); 4] = [
    ("ours", "inbox, with a snapshot"),
    ("ours dashed", "inbox, without"),
    ("other", "River, with a snapshot"),
    ("other dashed", "River, without"),
];

impl Curves {
    /// Returns the plot, if all of its rows were measured.
    pub(crate) fn svg(&self) -> Option<String> {
        let panels = [
            (
                "PostgreSQL, without keys",
                vec![("other", self.river.get()?), ("ours", self.no_keys.get()?)],
            ),
            ("PostgreSQL, 10 keys", vec![("ours", self.keys.get()?)]),
            ("MariaDB, 10 keys", vec![("ours", self.mariadb.get()?)]),
        ];
        let mut elements = Vec::new();
        for (index, (title, rows)) in panels.iter().enumerate() {
            elements.extend(panel(LEFT + PANEL * index as f64, title, rows));
        }
        for (index, (class, name)) in LEGEND.iter().enumerate() {
            let (x, y) = (LEFT + 190.0 * index as f64, BOTTOM + 40.0);
            elements.push(line(class, [(x, y), (x + 22.0, y)].into_iter()));
            elements.push(format!(
                r#"<text x="{}" y="{}">{name}</text>"#,
                x + 28.0,
                y + 4.0
            ));
        }
        let title = "Stored messages per second, while an old snapshot stays open";
        Some(svg::document(title, BOTTOM + 56.0, &elements))
    }
}

/// Draws the runs of some rows, each in the style of its class.
fn panel(left: f64, title: &str, rows: &[(&str, &Runs)]) -> Vec<String> {
    let all = rows
        .iter()
        .flat_map(|(_, runs)| [&runs.baseline, &runs.with_snapshot]);
    let time = Axis::covering(all.clone().map(|turns| duration_of(turns).as_secs_f64()));
    let speed = Axis::covering(all.flatten().map(Taken::per_second));
    let x = |seconds: f64| left + WIDTH * seconds / time.end;
    let y = |per_second: f64| BOTTOM - (BOTTOM - TOP) * per_second / speed.end;

    let mut elements = vec![format!(
        r#"<text x="{left}" y="{}">{title}</text>"#,
        TOP - 14.0
    )];
    for tick in speed.ticks() {
        elements.push(format!(
            r#"<path class="grid" d="M{left} {:.1}h{WIDTH}"/>"#,
            y(tick)
        ));
        elements.push(label(left - 6.0, y(tick) + 4.0, "end", &tick.to_string()));
    }
    for tick in time.ticks() {
        elements.push(label(
            x(tick),
            BOTTOM + 16.0,
            "middle",
            &format!("{tick} s"),
        ));
    }
    let curve = |class: &str, turns: &[Taken]| {
        let points = turns.iter().enumerate().map(|(index, turn)| {
            let middle = duration_of(&turns[..index]) + turn.elapsed / 2;
            (x(middle.as_secs_f64()), y(turn.per_second()))
        });
        line(class, points)
    };
    for (class, runs) in rows {
        elements.push(curve(&format!("{class} dashed"), &runs.baseline));
        elements.push(curve(class, &runs.with_snapshot));
    }
    elements
}

fn line(class: &str, points: impl Iterator<Item = (f64, f64)>) -> String {
    let points = Vec::from_iter(points.map(|(x, y)| format!("{x:.1},{y:.1}"))).join(" ");
    format!(r#"<polyline class="{class}" points="{points}"/>"#)
}

fn label(x: f64, y: f64, anchor: &str, text: &str) -> String {
    format!(r#"<text class="tick" x="{x:.1}" y="{y:.1}" text-anchor="{anchor}">{text}</text>"#)
}

/// An axis from zero to the largest value.
struct Axis {
    end: f64,
}

impl Axis {
    fn covering(values: impl Iterator<Item = f64>) -> Self {
        Self {
            end: values.fold(1.0, f64::max),
        }
    }

    /// Returns up to six round numbers.
    fn ticks(&self) -> impl Iterator<Item = f64> {
        let power = 10_f64.powf(self.end.log10().floor());
        let step = match self.end / power {
            ..3.0 => power / 2.0,
            3.0..6.0 => power,
            _ => power * 2.0,
        };
        let ticks = (0..).map(move |index| f64::from(index) * step);
        ticks.take_while(|tick| *tick <= self.end)
    }
}
