//! Words the decisions of `policy.rs` for operators, both in errors and before they act.

use super::handle::ReplayCheck;
use super::policy::{Decision, Facts, Force, Refusal, decide};
use crate::admin::AdminError;
use crate::db::{DeadLetterEntry, Holder};

const RESEND: &str = "check its external calls, and send the message again under a new id";

/// Explains a refusal, and names its exit.
pub(super) fn refuse(entry: &DeadLetterEntry, facts: &Facts, refusal: Refusal) -> AdminError {
    let (id, reason) = (facts.id, facts.reason);
    let advice = match refusal {
        Refusal::Erased => return AdminError::Erased { id },
        Refusal::Conflict(other) => return AdminError::Conflict { id, other },
        Refusal::MayHaveRun(explanation) if shares_steps(facts) => format!(
            "{explanation}. Another message has its id, and a forced replay would share its steps, so {RESEND}"
        ),
        Refusal::MayHaveRun(explanation) => {
            return AdminError::NeedsForce {
                id,
                reason,
                explanation,
            };
        }
        Refusal::RowInUse => {
            "another message with its id is waiting or running; try again once that has finished"
                .to_owned()
        }
        Refusal::KeepsId if can_force(facts) => format!(
            "it has begun a step under its id, and another id would repeat that call. \
             `inbox dead-letters replay {id} --force` finishes it under the same id, but applies a mere copy again"
        ),
        Refusal::KeepsId => format!(
            "a claim or a step under its id may be its own or another message's. If it has not taken effect, {RESEND}"
        ),
        Refusal::TakenId => format!(
            "another message has its id, and nothing tells whether this is a retry of that one. After you have fixed \
             the cause, `{}` reads the id again. If the id or the consumer has changed since, a dead letter that is \
             only a retry of an applied message then runs again, and a retry of a begun one repeats its calls. {}. \
             Discard it only if it is a retry, and `inbox find` shows that the first message is processed or kept",
            bulk_command(entry),
            under_same_id(facts),
        ),
    };
    AdminError::IdTaken { id, reason, advice }
}

/// Describes what a replay would do now.
pub(super) fn check(entry: &DeadLetterEntry, facts: &Facts) -> ReplayCheck {
    let obstacle = match decide(facts, Force::No) {
        Decision::Run | Decision::ReadId | Decision::Rerun { .. } => None,
        Decision::Duplicate => Some(
            "the message was already processed, so its dead letter can be discarded".to_owned(),
        ),
        Decision::AlreadyQueued => Some("the message is already queued".to_owned()),
        Decision::Refuse(why) => Some(refuse(entry, facts, why).to_string()),
    };
    let is_processed = facts.traces.claim == Some(Holder::Own);
    // Otherwise, the message may have run under an id that its dead letter does not know.
    let is_known = is_processed || (facts.has_id && !facts.is_id_taken());
    ReplayCheck {
        obstacle,
        can_force: can_force(facts),
        is_processed: is_known.then_some(is_processed),
    }
}

/// Returns `true` if force by number is a way out that no weaker replay offers.
fn can_force(facts: &Facts) -> bool {
    let (plain, forced) = (decide(facts, Force::No), decide(facts, Force::ByNumber));
    let runs = matches!(
        forced,
        Decision::Run
            | Decision::ReadId
            | Decision::Rerun { .. }
            | Decision::Refuse(Refusal::RowInUse)
    );
    runs && plain != forced && plain != Decision::Duplicate && !shares_steps(facts)
}

/// Returns `true` if a run under the same id could take another message's result, and so never make its own call.
fn shares_steps(facts: &Facts) -> bool {
    let has_other = facts.is_id_taken() || facts.traces.claim == Some(Holder::Other);
    has_other && facts.traces.may_have_other_step
}

fn bulk_command(entry: &DeadLetterEntry) -> String {
    let consumer = entry.consumer.as_deref().unwrap_or_default();
    let selection = match &entry.cause {
        Some(cause) => format!("--cause {cause}"),
        None => format!("--reason {}", entry.reason),
    };
    format!("inbox dead-letters replay --all --force --consumer {consumer} {selection}")
}

/// Advises on a different message that really has the same id.
fn under_same_id(facts: &Facts) -> String {
    if shares_steps(facts) {
        return format!(
            "Force by its number would apply a mere copy again, and share the other message's steps, so if two \
             messages really have this id, {RESEND}"
        );
    }
    let other = facts.traces.blocked_by;
    let first = other.map(|other| format!(" and you have discarded dead letter {other}"));
    format!(
        "If two messages really have this id{}, `inbox dead-letters replay {} --force` runs this one under it, but \
         that applies a mere copy again. Both also share their idempotency keys, so if the handler uses any, {RESEND} \
         instead",
        first.unwrap_or_default(),
        facts.id,
    )
}
