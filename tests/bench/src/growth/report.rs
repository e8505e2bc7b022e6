//! Generates `docs/growth.md` from `report.md`.

use super::claims::Layouts;
use super::consumer::WORKERS;
use super::dropping::Round;
use super::idle::Cost;
use super::{Options, size_name};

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

    fn sizes(&self) -> String {
        let mut lines = Vec::new();
        for samples in &self.layouts {
            for (sample, unpartitioned) in samples.iter().zip(&self.layouts[0]) {
                lines.push(format!(
                    "| {} | {} | {:.0} | {} | {} | {:.0} | {:.0} | {:.2} | {:.0} | {:.1} |",
                    sample.layout.name(),
                    size_name(sample.rows),
                    sample.spread(|run| run.per_second).median,
                    sample.ratio(&samples[0]),
                    sample.ratio(unpartitioned),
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
