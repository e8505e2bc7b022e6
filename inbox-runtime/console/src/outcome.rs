//! The result of an action.

use inbox_runtime::admin::{BulkReport, ReplayOutcome};

/// The maximum number of errors shown for a bulk action.
pub(super) const MAX_ERRORS_SHOWN: usize = 10;

#[derive(serde::Serialize)]
pub(super) struct Outcome {
    #[serde(rename = "result")]
    pub(super) text: String,
    pub(super) changed: u64,
    /// One error for each entry that a bulk action could not change.
    pub(super) errors: Vec<String>,
}

impl Outcome {
    pub(super) const fn new(changed: u64, text: String) -> Self {
        Self {
            text,
            changed,
            errors: Vec::new(),
        }
    }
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
                .map(|(_, error)| error.to_string())
                .collect(),
        }
    }
}

pub(super) fn total(changed: u64, verb: &str) -> Outcome {
    Outcome::new(changed, format!("{changed} {verb}"))
}
