//! The result of an action.

use std::mem::{Discriminant, discriminant};

use inbox_runtime::admin::{AdminError, BulkReport, DeadLetterReason, ReplayOutcome, RerunReport};
use serde::Serializer;

use super::format;

#[derive(serde::Serialize)]
pub(super) struct Outcome {
    #[serde(rename = "result")]
    pub(super) text: String,
    pub(super) changed: u64,
    #[serde(serialize_with = "as_texts")]
    pub(super) errors: Vec<EntryError>,
}

/// The reason why an action could not change one of its entries.
pub(super) struct EntryError {
    pub(super) id: i64,
    pub(super) kind: ErrorKind,
    pub(super) text: String,
}

/// The errors of one kind have the same remedy, so one of them can stand for all.
#[derive(PartialEq, Eq)]
pub(super) enum ErrorKind {
    /// A variant of [`AdminError`], with the reason and the explanation of a refused replay.
    Admin(
        Discriminant<AdminError>,
        Option<(DeadLetterReason, &'static str)>,
    ),
    NotRetried(&'static str),
    SelectionChanged,
    NotAttempted,
    Unreachable,
}

impl EntryError {
    pub(super) fn new(id: i64, error: &AdminError) -> Self {
        let refusal = match *error {
            AdminError::NeedsForce {
                reason,
                explanation,
                ..
            }
            | AdminError::IdTaken {
                reason,
                explanation,
                ..
            } => Some((reason, explanation)),
            _ => None,
        };
        Self {
            id,
            kind: ErrorKind::Admin(discriminant(error), refusal),
            text: error.to_string(),
        }
    }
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
        let mut kinds: Vec<(&EntryError, Vec<i64>)> = Vec::new();
        for error in &self.errors {
            match kinds.iter_mut().find(|(first, _)| first.kind == error.kind) {
                Some((_, ids)) => ids.push(error.id),
                None => kinds.push((error, vec![error.id])),
            }
        }
        let summarize = |(first, ids): (&EntryError, Vec<i64>)| match ids.len() {
            1 => first.text.clone(),
            n => format!(
                "{n} failed like this one ({}): {}",
                format::ids(&ids),
                first.text
            ),
        };
        kinds.into_iter().map(summarize).collect()
    }
}

fn as_texts<S: Serializer>(errors: &[EntryError], serializer: S) -> Result<S::Ok, S::Error> {
    serializer.collect_seq(errors.iter().map(|error| &error.text))
}

impl From<ReplayOutcome> for Outcome {
    fn from(outcome: ReplayOutcome) -> Self {
        Self::new(
            (outcome == ReplayOutcome::Queued).into(),
            outcome.to_string(),
        )
    }
}

impl From<RerunReport> for Outcome {
    fn from(report: RerunReport) -> Self {
        let mut outcome = Self::new(report.queued, report.to_string());
        outcome.errors.extend(report.unreachable.map(|_| EntryError {
            id: 0,
            kind: ErrorKind::Unreachable,
            text: "the rerun is incomplete; correct the effects of the missing messages from your own data".to_owned(),
        }));
        outcome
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
                .map(|(id, error)| EntryError::new((*id).into(), error))
                .collect(),
        }
    }
}

pub(super) fn total(changed: u64, verb: &str) -> Outcome {
    Outcome::new(changed, format!("{changed} {verb}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn errors_are_grouped_by_kind_and_explanation_whatever_their_wording() {
        let taken = |id, reason, explanation| AdminError::IdTaken {
            id,
            reason,
            explanation,
        };
        let errors = [
            taken(1, DeadLetterReason::Collision, "it is taken; by 1"),
            taken(2, DeadLetterReason::Collision, "it is taken; by 2"),
            taken(3, DeadLetterReason::Rejected, "it is taken; by 1"),
            AdminError::Conflict { id: 4, other: 8 },
            taken(5, DeadLetterReason::Collision, "it is taken; by 1"),
            AdminError::Conflict { id: 6, other: 9 },
            AdminError::Erased { id: 7 },
        ];
        let mut outcome = total(0, "changed");
        outcome.errors.extend(
            (1..)
                .zip(&errors)
                .map(|(id, error)| EntryError::new(id, error)),
        );
        assert_eq!(
            outcome.error_summary(),
            [
                format!("2 failed like this one (1, 5): {}", errors[0]),
                errors[1].to_string(),
                errors[2].to_string(),
                format!("2 failed like this one (4, 6): {}", errors[3]),
                errors[6].to_string(),
            ]
        );
    }
}
