//! `docs/benchmark.md` and its chart.

use std::path::Path as FilePath;

use crate::Result;
use crate::chart::{self, Bars};
use crate::database::Path;
use crate::results::Table;

/// All that one run of the benchmark found.
#[derive(Debug, Default)]
pub(crate) struct Document {
    conditions: Vec<String>,
    sections: Vec<Section>,
    /// What the chart is made of: new messages over each path.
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
    /// What holds for all tables; told at once.
    pub(crate) fn condition(&mut self, condition: String) {
        println!("{condition}");
        self.conditions.push(condition);
    }

    /// Begins a section, told at once.
    pub(crate) fn section(&mut self, title: &'static str, about: &'static str) {
        println!("\n## {title}\n\n{about}");
        self.sections.push(Section {
            title,
            about,
            tables: Vec::new(),
        });
    }

    /// Adds a table to the last section, told at once.
    pub(crate) fn table(&mut self, table: &impl std::fmt::Display) {
        println!("\n{table}");
        if let Some(section) = self.sections.last_mut() {
            section.tables.push(table.to_string());
        }
    }

    /// Makes it part of the chart.
    pub(crate) fn chart(&mut self, path: Path, concurrency: usize, table: Table) {
        self.charted_concurrency = concurrency;
        self.charted.push((path, table));
    }

    /// Writes the files into the folder `docs`. Unless this `is_whole`, what it lacks stays as it is there.
    pub(crate) fn write(&self, is_whole: bool) -> Result<()> {
        let folder = FilePath::new(concat!(env!("CARGO_MANIFEST_DIR"), "/../../docs"));
        let file = folder.join("benchmark.md");
        if let Some(svg) = self.svg() {
            std::fs::write(folder.join("benchmark.svg"), svg)?;
        }
        let text = if is_whole {
            self.put_into(&self.head(), "")
        } else {
            let apart = format!("\nFrom a run of its own. {}\n", self.conditions.join(" "));
            self.put_into(&std::fs::read_to_string(&file)?, &apart)
        };
        Ok(std::fs::write(file, text)?)
    }

    fn head(&self) -> String {
        format!(
            "{}- {}\n\n![Messages per second relative to the loop written by hand](benchmark.svg)\n",
            include_str!("introduction.md"),
            self.conditions.join("\n- ")
        )
    }

    /// Each section, with `remark`, takes the place of its namesake in `text`, or else comes last.
    fn put_into(&self, text: &str, remark: &str) -> String {
        const HEADING: &str = "\n## ";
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
