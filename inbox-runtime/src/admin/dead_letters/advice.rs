//! Words the decisions of `policy.rs` for operators, both in errors and before they act.
//!
//! A refusal says what happened, and one next step. If the id is taken, the right step depends on what only the user
//! knows, so the refusal points to `show`, which lists the [`cases`].

use super::cases::{SHARED, TWICE, cases, force, force_runs, has_first, shares_steps};
use super::handle::ReplayCheck;
use super::policy::{Decision, Facts, Force, Refusal, decide};
use crate::admin::AdminError;
use crate::db::{DeadLetterEntry, DeadLetterReason, Whose};
use crate::wording::shell_word;

const PASSED: &str =
    "later messages with its ordering key may have run, and it could undo their work";

/// Explains a refusal, and names its exit.
pub(super) fn refuse(entry: &DeadLetterEntry, facts: &Facts, refusal: Refusal) -> AdminError {
    let (id, reason) = (facts.id, facts.reason);
    let explanation = match refusal {
        Refusal::Erased => return AdminError::Erased { id },
        Refusal::Conflict(other) => return AdminError::Conflict { id, other },
        Refusal::MayHaveRun(explanation) if !(facts.is_open && shares_steps(facts)) => {
            let command = weakest_force(entry, facts);
            return AdminError::NeedsForce {
                id,
                reason,
                explanation,
                command,
            };
        }
        Refusal::Passed => {
            return AdminError::NeedsForce {
                id,
                reason,
                explanation: PASSED,
                command: force(id),
            };
        }
        Refusal::RowInUse => "another message with its id has yet to finish",
        Refusal::KeepsId if facts.traces.may_have_own_step => {
            "it may have made an external call under its id, which a new id would repeat"
        }
        _ => "another message has its id",
    };
    AdminError::IdTaken {
        id,
        reason,
        explanation,
    }
}

/// Returns the command that overrides a refusal, and accepts no further risk.
fn weakest_force(entry: &DeadLetterEntry, facts: &Facts) -> String {
    // Force by number would run it without a creation time, and miss the partitioned claim of a corrected copy.
    let reads_id = |force| decide(facts, force) == Decision::ReadId;
    match (&entry.consumer, &entry.message_id) {
        (Some(consumer), Some(id)) if reads_id(Force::Bulk) && !reads_id(Force::ByNumber) => {
            // Without the tenant, the id would select the dead letters of every tenant.
            let tenant = entry
                .tenant
                .as_deref()
                .map(|it| format!(" --tenant={}", shell_word(it)));
            format!(
                "inbox dead-letters replay --all --force --consumer {consumer}{} --message-id={}",
                tenant.unwrap_or_default(),
                shell_word(id)
            )
        }
        _ => force(facts.id),
    }
}

/// Describes what a replay would do now. `is_local` says whether the message came from a local source.
pub(super) fn check(entry: &DeadLetterEntry, facts: &Facts, is_local: bool) -> ReplayCheck {
    let (plain, mut all) = (decide(facts, Force::No), Vec::new());
    let obstacle = match plain {
        Decision::Run | Decision::ReadId | Decision::Rerun { .. } => None,
        Decision::Duplicate => Some(
            "the message was already processed, so its dead letter can be discarded".to_owned(),
        ),
        // An open dead letter blocks the copy, which then ends without running.
        Decision::AlreadyQueued if facts.is_open => Some(
            "a copy of the message is waiting, but may never run; do not discard this dead letter, and replay it once \
             that copy is due"
                .to_owned(),
        ),
        Decision::AlreadyQueued => Some("a copy of the message is waiting".to_owned()),
        Decision::Refuse(why) => {
            let error = refuse(entry, facts, why);
            if matches!(error, AdminError::IdTaken { .. }) {
                all = cases(facts, is_local);
            }
            Some(error.to_string())
        }
    };
    let is_processed = facts.traces.claim == Some(Whose::Own);
    // Otherwise, the message may have run under an id that its dead letter does not know.
    let is_known = is_processed || (facts.has_id && !facts.is_id_taken());
    let is_harmful = plain == Decision::Duplicate || (shares_steps(facts) && has_first(facts));
    ReplayCheck {
        obstacle,
        cases: all,
        can_force: force_runs(facts) && plain != decide(facts, Force::ByNumber) && !is_harmful,
        force_risk: force_risk(facts),
        is_processed: is_known.then_some(is_processed),
    }
}

fn force_risk(facts: &Facts) -> &'static str {
    match (facts.traces.claim, shares_steps(facts)) {
        _ if !facts.is_open => {
            "It was already replayed or discarded. If it has taken effect, it is applied twice."
        }
        (Some(Whose::Own), _) => "It was already processed, and may be applied a second time.",
        (_, true) if has_first(facts) => {
            "Another message with its id has run. A retry of that one is applied twice, and another event reuses its \
             saved call results instead of making those calls."
        }
        (_, true) => SHARED,
        _ if facts.is_id_taken() => TWICE,
        _ if decide(facts, Force::No) == Decision::Refuse(Refusal::Passed) => {
            "Later messages with its ordering key may have run, and it could undo their work."
        }
        _ if facts.reason == DeadLetterReason::InvalidCreatedAt => {
            "It runs without a creation time, so a corrected copy may be applied as well."
        }
        _ => "If it has already taken effect, it is applied twice.",
    }
}
