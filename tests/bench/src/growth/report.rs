//! Generates `docs/growth.md` from `report.md`.

use super::claims::{Layouts, Run};
use super::consumer::WORKERS;
use super::dropping::Round;
use super::idle::Cost;
use super::{Options, size_name};
use crate::results::Spread;

#[derive(Debug)]
pub(super) struct Report {
    pub(super) options: Options,
    pub(super) version: String,
    pub(super) cores: usize,
    /// The machine's memory in bytes.
    pub(super) memory: f64,
    pub(super) layouts: Layouts,
    pub(super) drops: Vec<Round>,
    pub(super) idle: Vec<Cost>,
}

impl Report {
    pub(super) fn markdown(&self) -> String {
        format!(
            include_str!("report.md"),
            targets = self.targets(),
            sizes = self.sizes(),
            drops = self.drops(),
            idle = self.idle(),
            watched = self.options.idle.as_secs(),
            dropped = size_name(self.options.dropped_rows),
            claims = size_name(self.options.claims as i64),
            rounds = self.options.rounds,
            workers = WORKERS,
            version = self.version,
            cores = self.cores,
            memory = self.memory / f64::from(1 << 30),
        )
    }

    fn targets(&self) -> String {
        let [_, samples] = &self.layouts;
        let (empty, largest) = (&samples[0], &samples[samples.len() - 1]);
        let across_sizes = |value: fn(&Run) -> f64| {
            Spread::of(samples.iter().map(|sample| sample.spread(value).median))
        };
        let wal = across_sizes(|run| run.wal_bytes);
        let memory = across_sizes(|run| run.memory_mib);
        let ratio = largest.ratio(empty).median;
        let wait = Spread::of(self.drops.iter().map(|round| round.dropping.millis(100))).most;
        let claim = Spread::of(self.drops.iter().map(|it| it.dropping.longest_claim_millis)).most;
        let targets = [
            (
                "WAL per claim is within 10% across all sizes",
                format!("{:.0} to {:.0} bytes", wal.least, wal.most),
                wal.most <= 1.1 * wal.least,
            ),
            (
                "Throughput at the largest size is at least 0.9 of the empty table's",
                format!("{ratio:.2} at {} rows", size_name(largest.rows)),
                ratio >= 0.9,
            ),
            (
                "No claim waits more than 100 ms while a partition is dropped",
                format!("at most {claim:.0} ms"),
                claim <= 100.0,
            ),
            (
                "The same, including the commit and the ack",
                format!("at most {wait:.0} ms"),
                wait <= 100.0,
            ),
            (
                "The process's memory is within 5% across all sizes",
                format!("{:.1} to {:.1} MiB", memory.least, memory.most),
                memory.most <= 1.05 * memory.least,
            ),
        ];
        let lines = targets.map(|(target, measured, is_met)| {
            let result = if is_met { "met" } else { "**missed**" };
            format!("| {target} | {measured} | {result} |")
        });
        lines.join("\n")
    }

    fn sizes(&self) -> String {
        let mut lines = Vec::new();
        for samples in &self.layouts {
            for (sample, unpartitioned) in samples.iter().zip(&self.layouts[0]) {
                lines.push(format!(
                    "| {} | {} | {:.0} | {} | {:.2} | {:.0} | {:.0} | {:.2} | {:.0} | {:.1} |",
                    sample.layout.name(),
                    size_name(sample.rows),
                    sample.spread(|run| run.per_second).median,
                    sample.ratio(&samples[0]),
                    sample.ratio(unpartitioned).median,
                    sample.spread(|run| run.server_micros).median,
                    sample.spread(|run| run.wal_bytes).median,
                    sample.spread(|run| run.pages).median,
                    sample.spread(|run| run.row_bytes).median,
                    sample.spread(|run| run.memory_mib).median,
                ));
            }
        }
        lines.join("\n")
    }

    fn idle(&self) -> String {
        let lines = self.idle.iter().map(|cost| {
            format!(
                "| {} | {} | {} | {:.1} | {:.1} | {:.0} | {:.0} |",
                cost.fleet.processes,
                cost.fleet.consumers,
                cost.fleet.tables,
                cost.millis,
                cost.millis / self.idle[0].millis,
                cost.pages_per_second,
                cost.pages_per_status,
            )
        });
        Vec::from_iter(lines).join("\n")
    }

    fn drops(&self) -> String {
        let dropped = size_name(self.options.dropped_rows);
        let mut lines = Vec::new();
        for (number, round) in (1..).zip(&self.drops) {
            for (rows, window) in [
                ("none", &round.baseline),
                (dropped.as_str(), &round.dropping),
            ] {
                lines.push(format!(
                    "| {number} | {rows} | {} | {} | {:.1} | {:.1} | {:.1} | {:.1} |",
                    window.purge.as_millis(),
                    window.claims,
                    window.longest_claim_millis,
                    window.millis(50),
                    window.millis(99),
                    window.millis(100),
                ));
            }
        }
        lines.join("\n")
    }
}
