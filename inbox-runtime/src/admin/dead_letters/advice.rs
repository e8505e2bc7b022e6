//! Words the decisions of `policy.rs` for operators, both in errors and before they act.
//!
//! A refusal says what happened, and one next step. If the id is taken, the right step depends on what only the user
//! knows, so the refusal points to `show`, which lists the [`cases`].

use super::handle::ReplayCheck;
use super::policy::{Decision, Facts, Force, Refusal, decide};
use crate::admin::AdminError;
use crate::db::{DeadLetterEntry, DeadLetterReason, Holder};
use crate::wording::shell_word;

const REPAIR: &str = "Follow \"Repairing a wrong id\": https://docs.rs/inbox-runtime/latest/inbox_runtime/guide/repairing_ids/";
const REPUBLISH: &str =
    "Correct the publisher's `.id(..)`. Publish each event that was not applied under its own id.";
const REUSED: &str =
    "The id is normally unique, but the producer has reused it for this one other event.";
const FROM_NOW_ON: &str = "`retries_vary(true)` on the source drops such retries from now on.\n";
const LOST: &str = "If it is another event, that event is lost.";
const TWICE: &str = "If it is a retry of an applied event, that event is applied twice.";
const SHARED: &str = "If it is another event, it reuses the first one's saved call results, and never makes those calls.";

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
            format!(
                "inbox dead-letters replay --all --force --consumer {consumer} --message-id={}",
                shell_word(id)
            )
        }
        _ => format!("inbox dead-letters replay {} --force", facts.id),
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
        Decision::AlreadyQueued => Some("the message is already queued".to_owned()),
        Decision::Refuse(why) => {
            let error = refuse(entry, facts, why);
            if matches!(error, AdminError::IdTaken { .. }) {
                all = cases(facts, is_local);
            }
            Some(error.to_string())
        }
    };
    let is_processed = facts.traces.claim == Some(Holder::Own);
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
        (Some(Holder::Own), _) => "It was already processed, and may be applied a second time.",
        (_, true) if has_first(facts) => {
            "Another message with its id has run. A retry of that one is applied twice, and another event reuses its \
             saved call results instead of making those calls."
        }
        (_, true) => SHARED,
        _ if facts.is_id_taken() => TWICE,
        _ if facts.reason == DeadLetterReason::InvalidCreatedAt => {
            "It runs without a creation time, so a corrected copy may be applied as well."
        }
        _ => "If it has already taken effect, it is applied twice.",
    }
}

/// Lists the ways in which a message can have got a taken id, the likeliest first. Each has a line for its situation, for
/// what to do, for each command, and for its risk.
fn cases(facts: &Facts, is_local: bool) -> Vec<String> {
    let discard = |id| format!("inbox dead-letters discard {id}");
    let (id, shares_steps) = (facts.id, shares_steps(facts));
    let (discard_it, force_it) = (
        discard(id),
        format!("inbox dead-letters replay {id} --force"),
    );
    let blocked_by = facts.traces.blocked_by.filter(|_| !has_first(facts));

    let wrong_id = format!(
        "Different events share this id, for example because it is a customer's id.\n\
         {}\n\
         Do not discard these dead letters before that. Each may be the only copy of its event.",
        if is_local { REPUBLISH } else { REPAIR }
    );
    let same_event = match blocked_by {
        Some(other) => format!(
            "The id is right, and this is the same event as dead letter {other}.\n\
             Fix what made that one fail. Then run:\n\
             {discard_it}\ninbox dead-letters replay {other}\n{LOST}"
        ),
        // If the first message had finished, force would apply the event twice.
        None if shares_steps && !has_first(facts) && !is_local => format!(
            "The id is right, and this is a retry of the same event, which made a call but did not finish.\n\
             Deploy `retries_vary(true)` on the source. If your data still lacks the event, run:\n\
             {force_it}\n{SHARED}"
        ),
        None => format!(
            "The id is right, and the producer changed the message when it sent the same event again.\n\
             {}Once your own data shows that this event was applied, run:\n\
             {discard_it}\n{LOST}",
            if is_local { "" } else { FROM_NOW_ON }
        ),
    };
    let other_event = match blocked_by {
        Some(other) if !shares_steps => format!(
            "The id is right, and this message corrects the one in dead letter {other}.\n\
             To run it instead of that one, run:\n\
             {}\n{force_it}\nIf they are different events, the first one is lost.",
            discard(other)
        ),
        _ if shares_steps || !force_runs(facts) => format!(
            "{REUSED}\n\
             Have it sent again under its own id, or complete it by hand if it has made an external call. Then run:\n\
             {discard_it}\nIf it is only a retry, sending it again applies the event twice."
        ),
        _ if has_first(facts) && !facts.traces.may_have_own_step => format!(
            "{REUSED}\n\
             If the handler sends idempotency keys, have it sent again under its own id. Otherwise, run:\n\
             {force_it}\n{TWICE}"
        ),
        _ => format!(
            "The id is right, and your data shows that this event was not applied.\n\
             Run it under this id:\n\
             {force_it}\n{TWICE}"
        ),
    };
    vec![wrong_id, same_event, other_event]
}

/// Returns `true` if force by number queues the message, now or once another one with its id has finished.
fn force_runs(facts: &Facts) -> bool {
    matches!(
        decide(facts, Force::ByNumber),
        Decision::Run
            | Decision::ReadId
            | Decision::Rerun { .. }
            | Decision::Refuse(Refusal::RowInUse)
    )
}

/// Returns `true` if another message with the id was processed, or still will be.
fn has_first(facts: &Facts) -> bool {
    [facts.traces.claim, facts.traces.done, facts.traces.waiting].contains(&Some(Holder::Other))
}

/// Returns `true` if a run under the same id could take another message's result, and so never make its own call.
fn shares_steps(facts: &Facts) -> bool {
    let has_other = facts.is_id_taken() || facts.traces.claim == Some(Holder::Other);
    has_other && facts.traces.may_have_other_step
}
