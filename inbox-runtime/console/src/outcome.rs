//! The result of an action.

use std::collections::BTreeMap;

use inbox_runtime::admin::{BulkReport, ReplayOutcome};
use serde::Serializer;

use super::format;

#[derive(serde::Serialize)]
pub(super) struct Outcome {
    #[serde(rename = "result")]
    pub(super) text: String,
    pub(super) changed: u64,
    /// The id and the error of each entry that a bulk action could not change.
    #[serde(serialize_with = "without_ids")]
    pub(super) errors: Vec<(i64, String)>,
}

impl Outcome {
    pub(super) const fn new(changed: u64, text: String) -> Self {
        Self {
            text,
            changed,
            errors: Vec::new(),
        }
    }

    /// Returns the first error of each kind, with the count and some ids of its kind.
    pub(super) fn error_summary(&self) -> Vec<String> {
        let mut kinds = BTreeMap::new();
        for (id, error) in &self.errors {
            // The first clause says what happened, and only its numbers depend on the entry.
            let cause = error.split("; ").next().unwrap_or_default();
            let kind = kinds.entry(cause.replace(char::is_numeric, ""));
            kind.or_insert((error, Vec::new())).1.push(*id);
        }
        let summarize = |(error, ids): (&String, Vec<i64>)| match ids.len() {
            1 => error.clone(),
            n => format!("{n} failed like this one ({}): {error}", format::ids(&ids)),
        };
        kinds.into_values().map(summarize).collect()
    }
}

fn without_ids<S: Serializer>(errors: &[(i64, String)], serializer: S) -> Result<S::Ok, S::Error> {
    serializer.collect_seq(errors.iter().map(|(_, error)| error))
}

impl From<ReplayOutcome> for Outcome {
    fn from(outcome: ReplayOutcome) -> Self {
        Self::new(
            (outcome == ReplayOutcome::Queued).into(),
            outcome.to_string(),
        )
    }
}

impl From<BulkReport> for Outcome {
    fn from(report: BulkReport) -> Self {
        Self {
            text: report.to_string(),
            changed: report.changed,
            errors: report
                .errors
                .iter()
                .map(|(id, error)| ((*id).into(), error.to_string()))
                .collect(),
        }
    }
}

pub(super) fn total(changed: u64, verb: &str) -> Outcome {
    Outcome::new(changed, format!("{changed} {verb}"))
}
