//! Decides a replay from plain facts.
//!
//! Without force, a replay repeats nothing that was applied or begun under the message's recorded id and consumer.

use crate::db::DeadLetterReason::{
    self, Blocked, Collision, EscapedWrites, HandlerCommitted, InvalidCreatedAt, Late,
    NoOrderingKey, Unknown,
};
use crate::db::Traces;
use crate::db::Whose::{Other, Own};

/// The risk that the operator has accepted.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in crate::admin) enum Force {
    No,
    /// `--all --force`: the claim of a copy may have expired, or later messages of its key may have run.
    Bulk,
    /// The same with `--reason` or `--cause`: also, a message may give up an id that another one has.
    ByCause,
    /// `ID --force`: the message may be applied again.
    ByNumber,
}

/// A dead letter, and what the database knows about its id.
#[derive(Debug, Clone, Copy)]
pub(super) struct Facts {
    pub(super) id: i64,
    pub(super) reason: DeadLetterReason,
    pub(super) is_open: bool,
    pub(super) is_erased: bool,
    /// Whether the message has a consumer and a valid id.
    pub(super) has_id: bool,
    pub(super) is_rerun: bool,
    /// Whether the purge may have removed the claim that the message will meet once its id is read again.
    pub(super) may_have_expired: bool,
    pub(super) traces: Traces,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Decision {
    /// Run the message under its recorded id.
    Run,
    /// Identify the message like a new delivery.
    ReadId,
    /// Run the message under its recorded id, although that has a claim.
    Rerun {
        /// Whether this continues the dead letter's rerun, instead of starting one.
        continues: bool,
    },
    Duplicate,
    AlreadyQueued,
    Refuse(Refusal),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Refusal {
    Erased,
    /// The message may have taken effect, for this reason.
    MayHaveRun(&'static str),
    /// Later messages of its ordering key may have run.
    Passed,
    /// Another message has the id, and this one may be only a retry of it.
    TakenId,
    /// Another message has the id, and a new one would repeat a step or not help.
    KeepsId,
    /// Another message waits or runs under the id, which has only one row.
    RowInUse,
    /// This open dead letter blocks the id.
    Conflict(i64),
}

const COMMITTED: &str =
    "its handler committed the transaction, so some or all of its writes may already exist";
const ESCAPED: &str =
    "its handler wrote outside the transaction, so some or all of its writes may already exist";
const EXPIRED: &str = "a copy may have been processed under a claim that is now older than the retention, a risk that \
    `replay --all --force` accepts for many at a time";
const FORCED: &str =
    "another message with its id was processed, and an earlier forced replay has failed";
const LATE: &str =
    "it arrived after the retention, so a copy may have been processed and forgotten";
const REPLAYED: &str = "it was already replayed, and may have been processed";
const STORED: &str = "a stored message with the same id was processed";
const UNKNOWN: &str =
    "a later version gave it a reason that this one does not know, so it may have taken effect";

pub(super) fn decide(facts: &Facts, force: Force) -> Decision {
    let traces = &facts.traces;
    if facts.is_erased {
        return Decision::Refuse(Refusal::Erased);
    }
    if facts.continues_rerun() && traces.has_applied_rerun {
        return Decision::Duplicate;
    }
    let decision = match force {
        Force::ByNumber => forced(facts),
        _ => without_repeating(facts, force),
    };
    match (decision, traces.waiting, traces.blocked_by) {
        (Decision::Duplicate, ..) => Decision::Duplicate,
        (_, Some(Own), _) => Decision::AlreadyQueued,
        (Decision::Run | Decision::Rerun { .. }, Some(Other), _) => {
            Decision::Refuse(Refusal::RowInUse)
        }
        (Decision::Run | Decision::Rerun { .. }, _, Some(other)) => {
            Decision::Refuse(Refusal::Conflict(other))
        }
        _ => decision,
    }
}

fn forced(facts: &Facts) -> Decision {
    let traces = &facts.traces;
    // Any of these shows that the id was processed. Its claim may have been purged.
    let was_processed =
        traces.claim.is_some() || traces.done.is_some() || facts.is_rerun || !facts.is_open;
    match (facts.reason, traces.claim) {
        _ if !facts.has_id => Decision::ReadId,
        // For these reasons, force only accepts that a claim may have been missed. One that is found still counts.
        (Late | InvalidCreatedAt, None) => Decision::Run,
        (Late | InvalidCreatedAt, Some(Own)) => Decision::Duplicate,
        (Late | InvalidCreatedAt, Some(Other)) => Decision::Refuse(Refusal::KeepsId),
        _ if was_processed => Decision::Rerun {
            continues: facts.continues_rerun(),
        },
        _ => Decision::Run,
    }
}

fn without_repeating(facts: &Facts, force: Force) -> Decision {
    let (traces, is_taken) = (&facts.traces, facts.is_id_taken());
    let may_have_run = |why| Decision::Refuse(Refusal::MayHaveRun(why));
    match facts.reason {
        HandlerCommitted if facts.is_open => may_have_run(COMMITTED),
        // A copy may have replaced a reason such as `handler_committed`.
        Collision if facts.continues_rerun() => may_have_run(FORCED),
        _ if traces.claim == Some(Own) && !facts.continues_rerun() => Decision::Duplicate,
        _ if !facts.is_open => may_have_run(REPLAYED),
        Late => may_have_run(LATE),
        EscapedWrites => may_have_run(ESCAPED),
        Unknown => may_have_run(UNKNOWN),
        _ if traces.done.is_some_and(|it| it == Own || !is_taken) => may_have_run(STORED),
        _ if facts.continues_rerun() => Decision::Rerun { continues: true },
        _ if facts.has_id && facts.reason != InvalidCreatedAt && !is_taken => match force {
            Force::No if traces.was_passed || facts.reason == NoOrderingKey => {
                Decision::Refuse(Refusal::Passed)
            }
            _ => Decision::Run,
        },
        // From here on, the id is read again. Idempotency keys are derived from it.
        _ if traces.may_have_own_step => Decision::Refuse(Refusal::KeepsId),
        _ if is_taken && force != Force::ByCause => Decision::Refuse(Refusal::TakenId),
        _ if facts.may_have_expired && force == Force::No => may_have_run(EXPIRED),
        _ => Decision::ReadId,
    }
}

impl Facts {
    /// Returns `true` if the dead letter belongs to a rerun that has failed without an effect.
    const fn continues_rerun(&self) -> bool {
        self.is_rerun
            && self.is_open
            && !matches!(self.reason, HandlerCommitted | Late | InvalidCreatedAt)
    }

    /// Returns `true` if another message has the id. Of two dead letters that block each other, the older one has it.
    pub(super) fn is_id_taken(&self) -> bool {
        let is_later = self.traces.blocked_by.is_some_and(|other| other < self.id);
        !self.continues_rerun()
            && (matches!(self.reason, Blocked | Collision)
                || self.traces.claim == Some(Other)
                || is_later)
    }
}

#[cfg(test)]
mod tests {
    use DeadLetterReason::*;
    use Decision::*;
    use Refusal::*;

    use super::*;

    const FORCES: [Force; 4] = [Force::No, Force::Bulk, Force::ByCause, Force::ByNumber];
    const NEW_RERUN: Decision = Rerun { continues: false };

    fn open(reason: DeadLetterReason) -> Facts {
        Facts {
            id: 7,
            reason,
            is_open: true,
            is_erased: false,
            has_id: !matches!(reason, InvalidId | InvalidTenant | UnknownType),
            is_rerun: false,
            may_have_expired: false,
            traces: Traces::default(),
        }
    }

    fn all_reasons() -> impl Iterator<Item = DeadLetterReason> + Clone {
        DeadLetterReason::ALL.iter().copied().chain([Unknown])
    }

    /// Returns the decisions for a dead letter that only force by its number can change.
    const fn by_number(refusal: Refusal, forced: Decision) -> [Decision; 4] {
        [Refuse(refusal), Refuse(refusal), Refuse(refusal), forced]
    }

    /// Returns the decisions for a dead letter that a deliberate bulk replay identifies again.
    const fn taken(forced: Decision) -> [Decision; 4] {
        [Refuse(TakenId), Refuse(TakenId), ReadId, forced]
    }

    #[test]
    fn each_reason_is_decided_without_traces_and_with_either_claim() {
        let repeated = [Duplicate, Duplicate, Duplicate, NEW_RERUN];
        for reason in all_reasons() {
            let risky = |why, forced| by_number(MayHaveRun(why), forced);
            let expected = match reason {
                InvalidId | InvalidTenant | UnknownType => vec![[ReadId; 4]],
                NoOrderingKey => vec![[Refuse(Passed), Run, Run, Run], repeated, taken(NEW_RERUN)],
                Undecodable | AttemptsExhausted | Rejected | InvalidTime | Canceled => {
                    vec![[Run; 4], repeated, taken(NEW_RERUN)]
                }
                Blocked | Collision => vec![taken(Run), repeated, taken(NEW_RERUN)],
                HandlerCommitted => {
                    Vec::from([Run, NEW_RERUN, NEW_RERUN].map(|it| risky(COMMITTED, it)))
                }
                EscapedWrites => vec![risky(ESCAPED, Run), repeated, risky(ESCAPED, NEW_RERUN)],
                Unknown => vec![risky(UNKNOWN, Run), repeated, risky(UNKNOWN, NEW_RERUN)],
                Late => vec![
                    risky(LATE, Run),
                    [Duplicate; 4],
                    risky(LATE, Refuse(KeepsId)),
                ],
                InvalidCreatedAt => vec![
                    [ReadId, ReadId, ReadId, Run],
                    [Duplicate; 4],
                    taken(Refuse(KeepsId)),
                ],
            };
            for (claim, expected) in [None, Some(Own), Some(Other)].into_iter().zip(expected) {
                let mut facts = open(reason);
                facts.traces.claim = claim;
                assert_eq!(FORCES.map(|it| decide(&facts, it)), expected, "{facts:?}");
            }
        }
    }

    #[test]
    fn the_other_facts_change_the_decision() {
        type Case = (DeadLetterReason, fn(&mut Facts), [Decision; 4]);
        let continued = Rerun { continues: true };
        let expired = [Refuse(MayHaveRun(EXPIRED)), ReadId, ReadId, ReadId];
        let risky = |why, forced| by_number(MayHaveRun(why), forced);
        #[rustfmt::skip]
        let cases: [Case; 19] = [
            (Rejected, |it| it.traces.was_passed = true, [Refuse(Passed), Run, Run, Run]),
            (Rejected, |it| it.is_erased = true, [Refuse(Erased); 4]),
            (Rejected, |it| it.is_open = false, risky(REPLAYED, NEW_RERUN)),
            (UnknownType, |it| it.is_open = false, risky(REPLAYED, ReadId)),
            (UnknownType, |it| it.may_have_expired = true, expired),
            (Rejected, |it| it.traces.done = Some(Own), risky(STORED, NEW_RERUN)),
            (Collision, |it| it.traces.done = Some(Other), taken(NEW_RERUN)),
            (Collision, |it| it.traces.waiting = Some(Own), [AlreadyQueued; 4]),
            (Collision, |it| it.traces.waiting = Some(Other), taken(Refuse(RowInUse))),
            (Rejected, |it| it.traces.waiting = Some(Other), [Refuse(RowInUse); 4]),
            (Rejected, |it| it.traces.blocked_by = Some(8), [Refuse(Conflict(8)); 4]),
            (Rejected, |it| it.traces.blocked_by = Some(6), taken(Refuse(Conflict(6)))),
            (Rejected, |it| it.traces.may_have_own_step = true, [Run; 4]),
            (Collision, |it| it.traces.may_have_own_step = true, by_number(KeepsId, Run)),
            (Collision, |it| it.traces.may_have_other_step = true, taken(Run)),
            (Rejected, |it| (it.is_rerun, it.traces.claim) = (true, Some(Own)), [continued; 4]),
            (Rejected, |it| (it.is_rerun, it.traces.has_applied_rerun) = (true, true), [Duplicate; 4]),
            (Collision, |it| it.is_rerun = true, risky(FORCED, continued)),
            (HandlerCommitted, |it| (it.is_rerun, it.traces.has_applied_rerun) = (true, true), risky(COMMITTED, NEW_RERUN)),
        ];
        for (reason, change, expected) in cases {
            let mut facts = open(reason);
            change(&mut facts);
            assert_eq!(FORCES.map(|it| decide(&facts, it)), expected, "{facts:?}");
        }
    }

    #[test]
    fn no_facts_let_a_replay_repeat_anything_without_the_force_for_it() {
        let rng = &mut fastrand::Rng::with_seed(0);
        let whose = |rng: &mut fastrand::Rng| [None, None, Some(Own), Some(Other)][rng.usize(..4)];
        for reason in all_reasons().cycle().take(50_000) {
            let facts = Facts {
                is_open: rng.bool(),
                has_id: true,
                is_rerun: rng.bool(),
                may_have_expired: rng.bool(),
                traces: Traces {
                    claim: whose(rng),
                    has_applied_rerun: rng.bool(),
                    waiting: whose(rng),
                    done: whose(rng),
                    was_passed: rng.bool(),
                    blocked_by: [None, None, Some(6), Some(8)][rng.usize(..4)],
                    may_have_own_step: rng.bool(),
                    may_have_other_step: rng.bool(),
                },
                ..open(reason)
            };
            let traces = facts.traces;
            let was_applied = traces.claim.or(traces.done).is_some() || !facts.is_open;
            for force in [Force::No, Force::Bulk, Force::ByCause] {
                let is_safe = match decide(&facts, force) {
                    Run => !was_applied,
                    ReadId => {
                        !traces.may_have_own_step && (!was_applied || force == Force::ByCause)
                    }
                    Rerun { continues } => continues && facts.is_rerun && !traces.has_applied_rerun,
                    Duplicate | AlreadyQueued | Refuse(_) => true,
                };
                assert!(is_safe, "{force:?}, {facts:?}");
            }
        }
    }
}
