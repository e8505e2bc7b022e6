//! Throughput ratios and their tables.

use std::fmt::{self, Write as _};

use crate::Result;
use crate::progress;
use crate::stopwatch::Taken;

/// One comparison of several variants.
#[derive(Debug)]
pub(crate) struct Table {
    pub(crate) title: String,
    /// The first row is the baseline.
    pub(crate) rows: Vec<Row>,
}

/// The runs of one variant, by round.
#[derive(Debug)]
pub(crate) struct Row {
    pub(crate) name: &'static str,
    runs: Vec<Taken>,
}

impl Table {
    /// Runs all variants in each round, rotating which one starts.
    pub(crate) async fn of<V: Copy>(
        title: String,
        rounds: usize,
        variants: &[(V, &'static str)],
        mut run: impl AsyncFnMut(V) -> Result<Taken>,
    ) -> Result<Self> {
        progress::tell(format_args!("{title}"));
        let mut rows: Vec<Row> = variants
            .iter()
            .map(|(_, name)| Row {
                name,
                runs: Vec::new(),
            })
            .collect();
        for round in 0..rounds {
            for place in 0..variants.len() {
                let index = (round + place) % variants.len();
                let (variant, name) = variants[index];
                let taken = run(variant)
                    .await
                    .map_err(|error| format!("{title}: {name}: {error}"))?;
                progress::tell(format_args!(
                    "  round {} of {rounds}, {name}: {} messages, {:.0}/s",
                    round + 1,
                    taken.messages,
                    taken.per_second()
                ));
                rows[index].runs.push(taken);
            }
        }
        Ok(Self { title, rows })
    }

    /// Adds up every `count` consecutive rounds.
    pub(crate) fn merge_rounds(mut self, count: usize) -> Self {
        for row in &mut self.rows {
            row.runs = row.runs.chunks(count).map(Taken::total).collect();
        }
        self
    }

    /// Returns the row's throughput relative to the baseline, computed within each round.
    pub(crate) fn ratio(&self, row: &Row) -> Spread {
        let base = self.rows[0].runs.iter();
        Spread::of(
            base.zip(&row.runs)
                .map(|(base, run)| run.per_second() / base.per_second()),
        )
    }

    /// Returns the server's CPU time per message relative to the baseline, computed within each round.
    fn server_ratio(&self, row: &Row) -> Option<Spread> {
        let cost = |run: &Taken| Some(run.server?.as_secs_f64() / run.messages as f64);
        let rounds = self.rows[0].runs.iter().zip(&row.runs);
        let ratios: Option<Vec<f64>> = rounds
            .map(|(base, run)| Some(cost(run)? / cost(base)?))
            .collect();
        Some(Spread::of(ratios?.into_iter()))
    }
}

impl Row {
    /// Returns the median throughput.
    pub(crate) fn per_second(&self) -> f64 {
        Spread::of(self.runs.iter().map(Taken::per_second)).median
    }

    /// Returns the median of a per-message value, or `None` if it was not measured.
    fn per_message(&self, count: impl Fn(&Taken) -> Option<f64>) -> Option<f64> {
        let values: Option<Vec<f64>> = self
            .runs
            .iter()
            .map(|run| Some(count(run)? / run.messages as f64))
            .collect();
        Some(Spread::of(values?.into_iter()).median)
    }
}

impl fmt::Display for Table {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "### {}\n", self.title)?;
        writeln!(
            f,
            "| variant | ratio min / median / max | messages/s | client µs/message | allocations/message | server µs/message (ratio) |"
        )?;
        writeln!(f, "|---|---|---|---|---|---|")?;
        for row in &self.rows {
            let micros = |time: std::time::Duration| time.as_secs_f64() * 1e6;
            let server_ratio = self.server_ratio(row);
            let server_ratio = server_ratio.map_or_else(String::new, |it| format!(" ({it})"));
            writeln!(
                f,
                "| {} | {} | {:.0} | {} | {} | {}{server_ratio} |",
                row.name,
                self.ratio(row),
                row.per_second(),
                figure(row.per_message(|run| Some(micros(run.client)))),
                figure(row.per_message(|run| Some(run.allocations? as f64))),
                figure(row.per_message(|run| Some(micros(run.server?)))),
            )?;
        }
        Ok(())
    }
}

/// Formats a number, or a dash if there is none.
fn figure(value: Option<f64>) -> String {
    let mut text = String::new();
    let _ = match value {
        Some(value) => write!(text, "{value:.1}"),
        None => write!(text, "–"),
    };
    text
}

/// The minimum, median and maximum of some values.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(crate) struct Spread {
    pub(crate) least: f64,
    pub(crate) median: f64,
    pub(crate) most: f64,
}

impl Spread {
    pub(crate) fn of(values: impl Iterator<Item = f64>) -> Self {
        let mut values: Vec<f64> = values.collect();
        values.sort_by(f64::total_cmp);
        let at = |place: usize| values.get(place).copied().unwrap_or(f64::NAN);
        let last = values.len().saturating_sub(1);
        Self {
            least: at(0),
            median: f64::midpoint(at(last / 2), at(last.div_ceil(2))),
            most: at(last),
        }
    }
}

impl fmt::Display for Spread {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "{:.2} / {:.2} / {:.2}",
            self.least, self.median, self.most
        )
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    fn taken(messages: usize, millis: u64) -> Taken {
        Taken {
            messages,
            elapsed: Duration::from_millis(millis),
            client: Duration::from_millis(10),
            server: None,
            allocations: Some(40),
        }
    }

    #[tokio::test]
    async fn a_ratio_is_computed_inside_its_round_and_per_message() {
        let mut runs = vec![
            // In round 1 the baseline runs first, and in round 2 the other variant, which is twice as fast.
            taken(10, 100),
            taken(20, 100),
            taken(20, 50),
            taken(10, 50),
        ]
        .into_iter();
        let table = Table::of("t".into(), 2, &[(1, "base"), (2, "other")], async |_| {
            Ok(runs.next().unwrap())
        })
        .await
        .unwrap();
        let ratio = table.ratio(&table.rows[1]);
        assert_eq!((ratio.least, ratio.median, ratio.most), (2.0, 2.0, 2.0));
        let text = table.to_string();
        assert!(
            text.contains("| base | 1.00 / 1.00 / 1.00 | 150 | 1000.0 | 4.0 | – |"),
            "{text}"
        );
    }

    #[test]
    fn the_median_of_an_even_count_lies_between_the_middle_values() {
        let spread = Spread::of([4.0, 1.0, 2.0, 3.0].into_iter());
        assert_eq!((spread.least, spread.median, spread.most), (1.0, 2.5, 4.0));
    }
}
