//! Generates `docs/benchmark.md` and its chart.

use std::path::Path as FilePath;

use crate::Result;
use crate::chart::{self, Bars};
use crate::database::Path;
use crate::results::Table;
use crate::variant::Variant;

const HEADING: &str = "\n## ";

/// The rows of the summary: each way of using the framework, after its hand-written equivalent.
const SUMMARY: [Variant; 6] = [
    Variant::Pooled,
    Variant::FrameworkAlone,
    Variant::Shared,
    Variant::FrameworkInOrder,
    Variant::SetBased,
    Variant::FrameworkBatches,
];

/// The results of one run of the benchmark.
#[derive(Debug, Default)]
pub(crate) struct Document {
    conditions: Vec<String>,
    sections: Vec<Section>,
    /// The data for the summary and the chart: new messages over each network path.
    charted: Vec<(Path, Table)>,
    charted_concurrency: usize,
}

#[derive(Debug)]
struct Section {
    title: &'static str,
    about: &'static str,
    tables: Vec<String>,
}

impl Document {
    /// Adds and prints a condition that applies to all tables.
    pub(crate) fn condition(&mut self, condition: String) {
        println!("{condition}");
        self.conditions.push(condition);
    }

    /// Begins a section and prints its introduction.
    pub(crate) fn section(&mut self, title: &'static str, about: &'static str) {
        println!("\n## {title}\n\n{about}");
        self.sections.push(Section {
            title,
            about,
            tables: Vec::new(),
        });
    }

    /// Adds a table to the last section and prints it.
    pub(crate) fn table(&mut self, table: &impl std::fmt::Display) {
        println!("\n{table}");
        if let Some(section) = self.sections.last_mut() {
            section.tables.push(table.to_string());
        }
    }

    /// Adds a table to the summary and the chart.
    pub(crate) fn chart(&mut self, path: Path, concurrency: usize, table: Table) {
        self.charted_concurrency = concurrency;
        self.charted.push((path, table));
    }

    /// Writes the files to `docs`. After a partial run, the sections that were not measured are kept.
    pub(crate) fn write(&self, is_whole: bool) -> Result<()> {
        let folder = FilePath::new(concat!(env!("CARGO_MANIFEST_DIR"), "/../../docs"));
        let file = folder.join("benchmark.md");
        if let Some(svg) = self.svg() {
            std::fs::write(folder.join("benchmark.svg"), svg)?;
        }
        let mut text = if is_whole {
            let method = format!(
                "\n{}{}",
                include_str!("introduction.md"),
                self.condition_list()
            );
            self.put_into(&method, "")
        } else {
            let apart = format!("\nMeasured in a separate run:\n\n{}", self.condition_list());
            self.put_into(&std::fs::read_to_string(&file)?, &apart)
        };
        if !self.charted.is_empty() {
            text.replace_range(..text.find(HEADING).unwrap_or(0), &self.summary());
        }
        Ok(std::fs::write(file, text)?)
    }

    fn condition_list(&self) -> String {
        format!("- {}\n", self.conditions.join("\n- "))
    }

    /// Returns everything above the first section: the title, the summary table and the chart.
    fn summary(&self) -> String {
        let paths = Vec::from_iter(self.charted.iter().map(|(path, _)| path.name()));
        let rows = SUMMARY.map(|variant| {
            let cells = self.charted.iter().map(|(_, table)| {
                let row = table.rows.iter().find(|row| row.name == variant.name());
                row.map_or_else(String::new, |row| {
                    format!("{:.0} ({:.2})", row.per_second(), table.ratio(row).median)
                })
            });
            format!(
                "| {} | {} |\n",
                variant.name(),
                Vec::from_iter(cells).join(" | ")
            )
        });
        format!(
            "# Benchmark\n\n\
             New messages per second on PostgreSQL at concurrency {}, for the framework and for hand-written code \
             that does the\nsame work. The number in parentheses is the median ratio to the first row.\n\n\
             | variant | {} |\n|---|{}\n{}\n\
             ![Messages per second relative to the hand-written loop](benchmark.svg)\n",
            self.charted_concurrency,
            paths.join(" | "),
            "---|".repeat(paths.len()),
            rows.concat()
        )
    }

    /// Replaces each section of the same title in `text`, or appends it. `remark` follows its introduction.
    fn put_into(&self, text: &str, remark: &str) -> String {
        let mut parts: Vec<String> = text.split(HEADING).map(str::to_owned).collect();
        for Section {
            title,
            about,
            tables,
        } in &self.sections
        {
            let new = format!("{title}\n\n{about}\n{remark}\n{}", tables.join("\n"));
            match parts
                .iter_mut()
                .find(|old| old.lines().next() == Some(title))
            {
                Some(old) => *old = new,
                None => parts.push(new),
            }
        }
        parts.join(HEADING)
    }

    fn svg(&self) -> Option<String> {
        let (_, first) = self.charted.first()?;
        let legend: Vec<&str> = self.charted.iter().map(|(path, _)| path.name()).collect();
        let variants: Vec<Bars> = first
            .rows
            .iter()
            .map(|row| Bars {
                name: row.name,
                ours: row.name.starts_with("framework"),
                ratios: self
                    .charted
                    .iter()
                    .map(|(_, table)| {
                        let same = table.rows.iter().find(|other| other.name == row.name)?;
                        Some(table.ratio(same))
                    })
                    .collect(),
            })
            .collect();
        let title = format!("New messages, concurrency {}", self.charted_concurrency);
        Some(chart::svg(&title, &legend, &variants))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn the_summary_shows_rates_and_ratios_before_the_chart() {
        let variants = [
            (100, Variant::Pooled.name()),
            (250, Variant::FrameworkAlone.name()),
        ];
        let table = Table::of("t".into(), 1, &variants, async |messages| {
            Ok(crate::stopwatch::Taken {
                messages,
                elapsed: std::time::Duration::from_secs(1),
                client: std::time::Duration::ZERO,
                server: None,
                allocations: None,
            })
        });
        let mut document = Document::default();
        document.chart(Path::Direct, 4, table.await.unwrap());
        let summary = document.summary();
        let table = "| variant | loopback |\n|---|---|\n| by hand, pool | 100 (1.00) |\n\
                     | framework, one message per transaction | 250 (2.50) |\n";
        assert!(summary.contains(table), "{summary}");
        assert!(summary.ends_with("(benchmark.svg)\n"), "{summary}");
    }

    #[test]
    fn sections_that_were_not_measured_stay() {
        let mut document = Document::default();
        for title in ["A", "C"] {
            document.section(title, "new");
            document.table(&"### T\n");
        }
        assert_eq!(
            document.put_into("# Head\n\n## AB\n\nkept\n\n## A\n\n### old\n", ""),
            "# Head\n\n## AB\n\nkept\n\n## A\n\nnew\n\n### T\n\n## C\n\nnew\n\n### T\n"
        );
    }
}
