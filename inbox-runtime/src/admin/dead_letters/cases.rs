//! Lists the ways in which a message can have got a taken id, because only the user knows which one is true.
//!
//! Either the id is wrong, or the message is a correction, a retry or another event. There is always one case for each.

use super::policy::{Decision, Facts, Force, Refusal, decide};
use crate::db::{DeadLetterReason, Whose};

const REPAIR: &str = "https://docs.rs/inbox-runtime/latest/inbox_runtime/guide/repairing_ids/";

/// A new id gives new idempotency keys. A message can have made a call without leaving a step.
const RESEND: &str =
    "sent again under its own id, or complete it by hand if it has made an external call";

const LOST: &str = "If it is another event, that event is lost.";
pub(super) const TWICE: &str = "If it is a retry of an applied event, that event is applied twice.";
pub(super) const SHARED: &str = "If it is another event, it reuses the first one's saved call results, and never makes those calls.";

/// One reason why another message can have a dead letter's id, with its remedy. See [`ReplayCheck::cases`].
///
/// The texts are full sentences for operators, with code in backticks. Their wording can change in any release.
///
/// [`ReplayCheck::cases`]: crate::admin::ReplayCheck::cases
///
/// # Examples
///
/// ```
/// # fn example(check: inbox_runtime::admin::ReplayCheck) {
/// for case in check.cases {
///     println!("{} {}", case.situation, case.remedy);
///     for command in case.commands {
///         println!("    {command}");
///     }
///     println!("{}", case.risk);
/// }
/// # }
/// ```
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct ReplayCase {
    /// What has happened, if this case is the true one.
    pub situation: String,
    /// What to do. It introduces the `link` or the `commands`, if there are any.
    pub remedy: String,
    /// The URL of the guide's chapter that the remedy refers to, if any.
    pub link: Option<&'static str>,
    /// The commands of the CLI to run afterward, in order. There may be none.
    pub commands: Vec<String>,
    /// What can go wrong, above all if another case is the true one.
    pub risk: &'static str,
}

fn case<const N: usize>(
    situation: impl Into<String>,
    remedy: impl Into<String>,
    commands: [String; N],
    risk: &'static str,
) -> ReplayCase {
    ReplayCase {
        situation: situation.into(),
        remedy: remedy.into(),
        link: None,
        commands: commands.into(),
        risk,
    }
}

/// A reader follows the first case that seems true. A correction is also "the same event", so it must come before that.
pub(super) fn cases(facts: &Facts, is_local: bool) -> Vec<ReplayCase> {
    vec![
        wrong_id(is_local),
        correction(facts),
        same_event(facts, is_local),
        other_event(facts),
    ]
}

fn wrong_id(is_local: bool) -> ReplayCase {
    let situation = "Different events share this id, for example because it is a customer's id.";
    let risk =
        "Do not discard these dead letters before that. Each may be the only copy of its event.";
    if is_local {
        let remedy = format!(
            "Correct the publisher's `.id(..)`. Have each event that was not applied {RESEND}."
        );
        return case(situation, remedy, [], risk);
    }
    ReplayCase {
        link: Some(REPAIR),
        ..case(
            situation,
            "Follow \"Repairing a wrong id\" in the guide:",
            [],
            risk,
        )
    }
}

fn correction(facts: &Facts) -> ReplayCase {
    const BY_HAND: &str =
        "A call was already begun under this id, so complete the event by hand. Then run:";
    let (id, corrects) = (facts.id, "The id is right, and this message corrects");
    match first_dead_letter(facts) {
        Some(first) if shares_steps(facts) => case(
            format!("{corrects} the one in dead letter {first}."),
            BY_HAND,
            [discard(id), discard(first)],
            "If they are different events, the one that you do not complete is lost.",
        ),
        Some(first) => case(
            format!("{corrects} the one in dead letter {first}."),
            "If that one has made an external call, complete the event by hand, and discard both. Otherwise, run:",
            [discard(first), force(id)],
            "If they are different events, the first one is lost.",
        ),
        None if facts.traces.waiting == Some(Whose::Other) => case(
            format!("{corrects} one that has yet to finish."),
            "Let that one finish, or dead-letter it. Then look at the cases again:",
            [format!("inbox dead-letters show {id}")],
            "Until then, the first one can still be applied without the correction.",
        ),
        None if has_first(facts) => case(
            format!("{corrects} one that was applied."),
            "Make the correction in your own data by hand. Then run:",
            [discard(id)],
            LOST,
        ),
        None if shares_steps(facts) => case(
            format!("{corrects} one that did not finish."),
            BY_HAND,
            [discard(id)],
            LOST,
        ),
        None => case(
            format!("{corrects} or repeats one that was not applied, such as a discarded one."),
            "If it corrects one that has made an external call, complete the event by hand, and discard this dead \
             letter. Otherwise, run:",
            [force(id)],
            TWICE,
        ),
    }
}

fn same_event(facts: &Facts, is_local: bool) -> ReplayCase {
    let id = facts.id;
    if let Some(first) = first_dead_letter(facts) {
        return case(
            format!(
                "The id is right, and this is the same event as dead letter {first}, whose message is correct."
            ),
            "Fix the handler, so that it can process that message. Then run:",
            [discard(id), format!("inbox dead-letters replay {first}")],
            "If it is a correction or another event, it is lost.",
        );
    }
    // If the first message had finished, force would apply the event twice.
    if shares_steps(facts) && !has_first(facts) {
        let situation = "The id is right, and this is a retry of the same event, which made a call but did not finish.";
        return match is_local {
            true => case(
                situation,
                "If your data lacks the event, complete it by hand. Then run:",
                [discard(id)],
                LOST,
            ),
            false => case(
                situation,
                "Deploy `retries_vary(true)` on the source. If your data has the event, discard this dead letter. \
                 Otherwise, run:",
                [force(id)],
                SHARED,
            ),
        };
    }
    let from_now_on = match is_local {
        true => "",
        false => "`retries_vary(true)` on the source drops such retries from now on. ",
    };
    case(
        "The id is right, and the producer changed the message when it sent the same event again.",
        format!("{from_now_on}Once your own data shows that this event was applied, run:"),
        [discard(id)],
        LOST,
    )
}

fn other_event(facts: &Facts) -> ReplayCase {
    let situation =
        "The id is normally unique, but the producer has reused it for this one other event.";
    // Every consumer of the source gets the new id, including one for which this message was no collision.
    let resend = format!("Have it {RESEND} or another consumer has applied it.");
    let id = facts.id;
    // Force is offered only if the first message has finished with the id.
    let is_finished = has_first(facts) && facts.traces.waiting.is_none();
    if !is_finished || shares_steps(facts) || !force_runs(facts) {
        return case(
            situation,
            format!("{resend} Then run:"),
            [discard(id)],
            "If it is only a retry, sending it again applies the event twice.",
        );
    }
    let remedy = match facts.traces.may_have_own_step {
        true => "It has made a call under this id, which a new id would repeat. Run:".to_owned(),
        false => format!(
            "{resend} Then discard this dead letter. If the handler never makes such calls, you can instead run:"
        ),
    };
    case(situation, remedy, [force(id)], TWICE)
}

fn discard(id: i64) -> String {
    format!("inbox dead-letters discard {id}")
}

pub(super) fn force(id: i64) -> String {
    format!("inbox dead-letters replay {id} --force")
}

/// Returns the open dead letter that has the id, unless a message with it was processed or still waits.
fn first_dead_letter(facts: &Facts) -> Option<i64> {
    // A message that waits can cause a collision, and fail afterward. Otherwise, a later one only follows this message.
    let came_first = |other: &i64| *other < facts.id || facts.reason == DeadLetterReason::Collision;
    let other = facts.traces.blocked_by.filter(came_first);
    other.filter(|_| !has_first(facts))
}

/// Returns `true` if force by number queues the message, now or once another one with its id has finished.
pub(super) fn force_runs(facts: &Facts) -> bool {
    matches!(
        decide(facts, Force::ByNumber),
        Decision::Run
            | Decision::ReadId
            | Decision::Rerun { .. }
            | Decision::Refuse(Refusal::RowInUse)
    )
}

/// Returns `true` if another message with the id was processed, or still will be.
pub(super) fn has_first(facts: &Facts) -> bool {
    [facts.traces.claim, facts.traces.done, facts.traces.waiting].contains(&Some(Whose::Other))
}

/// Returns `true` if a run under the same id could take another message's result, and so never make its own call.
pub(super) fn shares_steps(facts: &Facts) -> bool {
    let has_other = facts.is_id_taken() || facts.traces.claim == Some(Whose::Other);
    has_other && facts.traces.may_have_other_step
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::db::Traces;

    #[test]
    fn no_facts_give_a_case_that_repeats_a_call_or_hides_a_correction() {
        let rng = &mut fastrand::Rng::with_seed(0);
        let whose = |rng: &mut fastrand::Rng| rng.bool().then_some(Whose::Other);
        for _ in 0..2_000 {
            let facts = Facts {
                id: 7,
                reason: [DeadLetterReason::Blocked, DeadLetterReason::Collision][rng.usize(..2)],
                is_open: true,
                is_erased: false,
                has_id: true,
                is_rerun: false,
                may_have_expired: false,
                traces: Traces {
                    claim: whose(rng),
                    has_applied_rerun: false,
                    waiting: whose(rng),
                    done: whose(rng),
                    was_passed: false,
                    blocked_by: [None, Some(6), Some(8)][rng.usize(..3)],
                    may_have_own_step: rng.bool(),
                    may_have_other_step: rng.bool(),
                },
            };
            let cases = cases(&facts, rng.bool());
            let topics = ["Different events", "corrects", "same event", "reused"];
            assert_eq!(cases.len(), topics.len());
            for (case, topic) in cases.iter().zip(topics) {
                assert!(case.situation.contains(topic), "{case:?}");
                assert!(case.remedy.split(' ').count() < 50, "{case:?}");
                let resends = case.remedy.contains("its own id");
                assert!(
                    !resends || case.remedy.contains("by hand if it has made"),
                    "{case:?}"
                );
                let is_later_discarded = case.commands.contains(&discard(8));
                assert!(
                    !is_later_discarded || facts.reason == DeadLetterReason::Collision,
                    "{case:?}"
                );
                assert!(
                    facts.traces.waiting.is_none() || !case.commands.contains(&force(7)),
                    "{case:?}"
                );
                // Only a retry may take the saved results of another payload, and only if that did not finish.
                if case.commands.contains(&force(7)) && shares_steps(&facts) {
                    assert!(
                        topic == "same event" && !has_first(&facts),
                        "{facts:?}: {case:?}"
                    );
                }
            }
        }
    }
}
