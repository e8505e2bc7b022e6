//! Names failures for the `error.type` attribute of spans. A message that only has to wait has not failed.

use inbox_core::__internal::ErrorClass;

use super::call::Unhandled;
use super::failure::{Failure, FailureKind};
use super::outcome::{Cause, Fault, Finished, Outcome};

pub(super) const fn of_failure(failure: &Failure) -> Option<&'static str> {
    Some(match (failure.kind, failure.cause) {
        (_, Some(ErrorClass::Transient)) => "conflict",
        (FailureKind::Postponed(_) | FailureKind::Throttled(..), _) => return None,
        (FailureKind::Rejected, _) => "rejected",
        (FailureKind::Undecodable, _) => "undecodable",
        (FailureKind::Configuration, _) => "configuration",
        (FailureKind::Infrastructure, _) | (_, Some(_)) => "database",
        (
            FailureKind::Handler(_)
            | FailureKind::TooEarly(_)
            | FailureKind::Bug
            | FailureKind::Escaped,
            None,
        ) => "handler",
    })
}

pub(super) const fn of_call<T>(called: &Result<T, Unhandled>) -> Option<&'static str> {
    match called {
        Ok(_) => None,
        Err(Unhandled::Failed(failure)) => of_failure(failure),
        Err(Unhandled::SomeUndecodable(_)) => Some("undecodable"),
        Err(Unhandled::TimedOut) => Some("handler"),
        Err(Unhandled::Aborted) => Some("shutdown"),
    }
}

/// For a pass that ended without a [`Failure`], such as one whose claim or commit failed.
pub(super) fn of_outcome(outcome: Outcome) -> Option<&'static str> {
    match outcome.map_err(|retry| retry.cause) {
        Ok(Finished::DeadLetter(reason)) => Some(reason.as_str()),
        Ok(_)
        | Err(Cause::InProgressElsewhere | Cause::Requeue | Cause::Regroup(_))
        | Err(Cause::Behind(_) | Cause::Draining | Cause::Postponed(Fault::NotReady)) => None,
        Err(Cause::Failed { .. } | Cause::Postponed(Fault::Deploy)) => Some("handler"),
        Err(Cause::Fault(Fault::Conflict)) => Some("conflict"),
        Err(Cause::Aborted) => Some("shutdown"),
        Err(Cause::Fault(_) | Cause::Postponed(_) | Cause::UnknownCommit) => Some("database"),
    }
}
