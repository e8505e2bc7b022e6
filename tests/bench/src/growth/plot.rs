//! Generates `docs/growth.svg`: a panel for each measurement, with a pair of bars for each size.

use super::claims::{Layouts, Run};
use super::size_name;
use crate::svg;

const LEFT: f64 = 90.0;
const TOP: f64 = 66.0;
const PANEL: f64 = 243.0;
const LONGEST_BAR: f64 = 185.0;
const BAR: f64 = 16.0;
const PAIR: f64 = 2.0 * BAR + 12.0;

/// The style of each layout's bars.
const CLASSES: [&str; 2] = ["other", "ours"];

struct Panel {
    title: &'static str,
    decimals: usize,
    value: fn(&Run) -> f64,
}

const PANELS: [Panel; 3] = [
    Panel {
        title: "claims per second",
        decimals: 0,
        value: |run| run.per_second,
    },
    Panel {
        title: "WAL bytes per claim",
        decimals: 0,
        value: |run| run.wal_bytes,
    },
    Panel {
        title: "pages read per claim",
        decimals: 2,
        value: |run| run.pages,
    },
];

pub(super) fn svg(layouts: &Layouts) -> String {
    let title = "The cost of a claim, by rows in the table";
    let bottom = TOP + PAIR * layouts[0].len() as f64;
    let mut lines = vec![format!(
        r#"<text class="tick" x="{LEFT}" y="{}">Bars show the median of the rounds, and lines the minimum and maximum.</text>"#,
        bottom + 14.0
    )];
    for (index, (samples, class)) in layouts.iter().zip(CLASSES).enumerate() {
        let x = LEFT + 2.0 * PANEL + 120.0 * index as f64;
        lines.push(format!(
            r#"<rect class="{class}" x="{x}" y="12" width="11" height="11"/><text x="{}" y="22">{}</text>"#,
            x + 16.0,
            samples[0].layout.name()
        ));
    }
    for (index, sample) in layouts[0].iter().enumerate() {
        lines.push(format!(
            r#"<text x="{}" y="{}" text-anchor="end">{}</text>"#,
            LEFT - 8.0,
            TOP + PAIR * index as f64 + BAR + 3.0,
            size_name(sample.rows)
        ));
    }
    for (index, panel) in PANELS.iter().enumerate() {
        lines.extend(panel.draw(LEFT + PANEL * index as f64, layouts));
    }
    svg::document(title, bottom + 26.0, &lines)
}

impl Panel {
    fn draw(&self, left: f64, layouts: &Layouts) -> Vec<String> {
        let values = layouts
            .each_ref()
            .map(|samples| Vec::from_iter(samples.iter().map(|it| it.spread(self.value))));
        let maxima = values.iter().flatten().map(|value| value.most);
        let scale = LONGEST_BAR / maxima.fold(1.0, f64::max);
        let mut lines = vec![format!(
            r#"<text x="{left}" y="{}">{}</text>"#,
            TOP - 12.0,
            self.title
        )];
        for (layout, (values, class)) in values.iter().zip(CLASSES).enumerate() {
            for (size, value) in values.iter().enumerate() {
                let y = TOP + PAIR * size as f64 + BAR * layout as f64;
                let (height, middle) = (BAR - 2.0, y + BAR / 2.0 - 1.0);
                let (min, max) = (left + scale * value.least, left + scale * value.most);
                lines.push(format!(
                    r#"<rect class="{class}" x="{left}" y="{y}" width="{:.1}" height="{height}"/><line class="spread" x1="{min:.1}" y1="{middle}" x2="{max:.1}" y2="{middle}"/><text class="figure" x="{:.1}" y="{}">{:.decimals$}</text>"#,
                    scale * value.median,
                    max + 5.0,
                    middle + 4.0,
                    value.median,
                    decimals = self.decimals
                ));
            }
        }
        lines
    }
}
