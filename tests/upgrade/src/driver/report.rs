//! The summary table.

use super::audit::Handovers;
use super::rows::KINDS;

/// How many violations of each sort are printed.
const SHOWN: usize = 5;

pub(super) struct Report {
    pub(super) database: String,
    pub(super) seconds: u64,
    pub(super) messages: usize,
    pub(super) duplicates: usize,
    /// Of the old version and of the new one, like `effects`.
    pub(super) kills: [usize; 2],
    pub(super) effects: [usize; 2],
    pub(super) handovers: Handovers,
    pub(super) lost: Vec<String>,
    pub(super) doubled: Vec<String>,
    pub(super) out_of_order: Vec<String>,
    pub(super) wrong_calls: Vec<String>,
    pub(super) unfinished: Vec<String>,
    pub(super) other: Vec<String>,
}

type Violations = fn(&Report) -> &[String];

const VIOLATIONS: [(&str, Violations); 6] = [
    ("lost or stuck", |of| &of.lost),
    ("doubled", |of| &of.doubled),
    ("stored, and out of order", |of| &of.out_of_order),
    ("steps repeated or changed", |of| &of.wrong_calls),
    ("tables and queues with work left", |of| &of.unfinished),
    ("other violations", |of| &of.other),
];

impl Report {
    pub(super) fn has_passed(&self) -> bool {
        VIOLATIONS.iter().all(|(_, of)| of(self).is_empty())
    }
}

pub(super) fn print(reports: &[Report]) {
    let row = |label: &str, cell: &dyn Fn(&Report) -> String| {
        let cells: Vec<String> = reports.iter().map(|r| format!("{:>14}", cell(r))).collect();
        println!("{label:34}{}", cells.concat());
    };
    let pair = |[first, second]: [usize; 2]| format!("{first} / {second}");
    println!();
    row("", &|of| of.database.clone());
    row("seconds", &|of| of.seconds.to_string());
    row("messages", &|of| of.messages.to_string());
    row("duplicates", &|of| of.duplicates.to_string());
    row("kills, old / new", &|of| pair(of.kills));
    row("effects, old / new", &|of| pair(of.effects));
    println!("rows handed over, in the deploy / in the rollback");
    for (kind, (name, _)) in KINDS.iter().enumerate() {
        row(&format!("  {name}"), &|of| pair(of.handovers[kind]));
    }
    for (label, violations) in VIOLATIONS {
        row(label, &|of| violations(of).len().to_string());
    }
    for report in reports.iter().filter(|report| !report.has_passed()) {
        println!("\n{} FAILED", report.database);
        for (label, violations) in VIOLATIONS {
            for violation in violations(report).iter().take(SHOWN) {
                println!("  {label}: {violation}");
            }
        }
    }
}
