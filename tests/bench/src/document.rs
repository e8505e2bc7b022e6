//! Measures the selected rows, and generates `docs/benchmark.md`.

use std::time::Duration;

use futures_util::future::LocalBoxFuture;

use crate::options::Options;
use crate::results::in_time;
use crate::{Result, progress};

/// A section of the document, with one table.
pub(crate) struct Part<'a> {
    /// Selects all rows in `--only`.
    pub(crate) name: &'static str,
    pub(crate) title: &'static str,
    pub(crate) about: &'static str,
    /// The headings of the description and of the measured cells, separated by `|`.
    pub(crate) columns: String,
    pub(crate) rows: Vec<Row<'a>>,
}

impl Part<'_> {
    pub(crate) fn names(&self) -> impl Iterator<Item = &'static str> {
        std::iter::once(self.name).chain(self.rows.iter().map(|row| row.name))
    }
}

pub(crate) struct Row<'a> {
    /// Identifies the row in `--only` and in the document. `tests/bench/run` chooses the servers by its prefix.
    name: &'static str,
    description: &'static str,
    cells: LocalBoxFuture<'a, Result<String>>,
}

impl<'a> Row<'a> {
    /// Creates a row. `cells` is awaited only if the row is selected.
    pub(crate) fn new(
        name: &'static str,
        description: &'static str,
        cells: impl Future<Output = Result<String>> + 'a,
    ) -> Self {
        Self {
            name,
            description,
            cells: Box::pin(cells),
        }
    }
}

#[derive(Debug, Default)]
pub(crate) struct Document {
    sections: String,
    failures: Vec<String>,
}

impl Document {
    /// Measures and prints the selected rows, continuing after a failure. Copies the others from the `previous` page.
    pub(crate) async fn measure(&mut self, part: Part<'_>, options: &Options, previous: &str) {
        let limit = Duration::from_secs_f64(300.0 + 90.0 * options.seconds * options.rounds as f64)
            + options.snapshot_limit;
        let rule = "---|".repeat(part.columns.split('|').count());
        let head = format!("| row | {} |\n|---|{rule}", part.columns);
        if part.names().any(|name| options.selects(name)) {
            println!("\n## {}\n\n{head}", part.title);
        }
        // A section's text can have a table of its own, whose rows start with the same names.
        let previous = previous.split_once(&format!("## {}\n", part.title));
        let previous = previous
            .and_then(|(_, rest)| rest.split_once(&head))
            .unwrap_or_default()
            .1;
        let mut lines = Vec::new();
        for row in part.rows {
            let start = format!("| `{}` |", row.name);
            if !options.selects(part.name) && !options.selects(row.name) {
                let kept = previous.lines().find(|line| line.starts_with(&start));
                lines.extend(kept.map(str::to_owned));
                continue;
            }
            progress::tell(format_args!("{}", row.name));
            let cells = in_time(limit, row.cells).await.unwrap_or_else(|error| {
                progress::tell(format_args!("  failed: {error}"));
                self.failures.push(format!("{}: {error}", row.name));
                "**failed**".to_owned()
            });
            let line = format!("{start} {} | {cells} |", row.description);
            println!("{line}");
            lines.push(line);
        }
        if !lines.is_empty() {
            self.sections += &format!(
                "## {}\n\n{}\n\n{head}\n{}\n\n",
                part.title,
                part.about,
                lines.join("\n")
            );
        }
    }

    pub(crate) fn page(&self, conditions: &str) -> String {
        let method = include_str!("method.md");
        format!(
            "# Benchmark\n\n{}## Method\n\n{method}\n{conditions}",
            self.sections
        )
    }

    /// Returns an error that lists the failed rows, if there are any.
    pub(crate) fn result(&self) -> Result<()> {
        if self.failures.is_empty() {
            return Ok(());
        }
        Err(format!("these rows failed:\n  {}", self.failures.join("\n  ")).into())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_failed_row_is_reported_and_unselected_rows_keep_their_figures() {
        let part = Part {
            name: "all",
            title: "Title",
            about: "About.",
            columns: "handler | speed".to_owned(),
            rows: vec![
                Row::new("a", "A", async { Err("no server".into()) }),
                Row::new("bc", "BC", async { Ok("2".to_owned()) }),
                Row::new("b", "B", async { Ok("2".to_owned()) }),
            ],
        };
        let options = Options::from_arguments(["--only", "a,bc"].map(str::to_owned).into_iter());
        let previous = "## Title\n| `b` | not a figure |\n\n| row | handler | speed |\n|---|---|---|\n\
                        | `a` | A | 1 |\n| `bc` | BC | 1 |\n| `b` | B | 1 |\n";
        let mut document = Document::default();
        document.measure(part, &options.unwrap(), previous).await;

        let page = document.page("");
        let table = "|---|---|---|\n| `a` | A | **failed** |\n| `bc` | BC | 2 |\n| `b` | B | 1 |\n";
        assert!(page.contains(table), "{page}");
        let error = document.result().unwrap_err().to_string();
        assert!(error.contains("a: no server"), "{error}");
    }

    #[tokio::test]
    async fn rows_with_and_without_a_spread_are_kept_next_to_a_new_one() {
        let row = |name| Row::new(name, "X", async { Ok("2.00 (1.90–2.10)".to_owned()) });
        let part = Part {
            name: "all",
            title: "Title",
            about: "About.",
            columns: "handler | speed".to_owned(),
            rows: vec![row("a"), row("b"), row("c")],
        };
        let options = Options::from_arguments(["--only", "c"].map(str::to_owned).into_iter());
        let kept = "| row | handler | speed |\n|---|---|---|\n\
                    | `a` | X | 1.07 |\n| `b` | X | 1.07 (1.02–1.11) |\n";
        let previous = format!("## Title\n\n{kept}| `c` | X | 1.07 |\n");
        let mut document = Document::default();
        document.measure(part, &options.unwrap(), &previous).await;

        let page = document.page("");
        let table = format!("{kept}| `c` | X | 2.00 (1.90–2.10) |\n");
        assert!(page.contains(&table), "{page}");
    }
}
