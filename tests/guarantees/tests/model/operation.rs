//! The operations, and how often each one is generated.

use fastrand::Rng;
use inbox_runtime::testing::FailPoint;

/// The choices that hold for a whole sequence.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Setup {
    /// With tenants, pairs of messages have the same id.
    pub(crate) has_tenants: bool,
    /// Only PostgreSQL has partitions.
    pub(crate) prefers_partitions: bool,
}

/// An operation on one service.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Step {
    pub(crate) service: usize,
    /// A new message gets this label. Other operations choose the message with the closest one, so that their choice
    /// stays the same when shrinking removes other messages.
    pub(crate) label: u32,
    pub(crate) operation: Operation,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Operation {
    Deliver(Behavior),
    /// The producer sends a copy, which the broker does not mark as redelivered.
    Duplicate(Behavior),
    Redeliver(Behavior),
    Replay(Behavior),
    /// Forces the replay of a late message that has had no effect.
    ForceReplay(Behavior),
    RetryNow(Behavior),
    Discard,
    /// Dead-letters a waiting message.
    Cancel,
    /// Skips the message that blocks an ordering key.
    Skip,
    /// Erases a message's payloads in both services.
    Erase,
    /// Lets the handler succeed for every message.
    Fix,
    Pause,
    Resume,
    SwitchMode,
    ExpireLeases,
    /// Advances the time of both services by a day.
    AdvanceTime,
    /// Purges both services, and drops expired partitions.
    Purge,
}

/// How the handler treats a message from this step on.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) enum Behavior {
    #[default]
    Succeed,
    Fail,
    Postpone,
    Reject,
    /// Succeeds, but the process crashes if the message reaches this point during the step.
    Crash(FailPoint),
}

impl Operation {
    pub(crate) fn behavior(self) -> Option<Behavior> {
        match self {
            Self::Deliver(behavior)
            | Self::Duplicate(behavior)
            | Self::Redeliver(behavior)
            | Self::Replay(behavior)
            | Self::ForceReplay(behavior)
            | Self::RetryNow(behavior) => Some(behavior),
            _ => None,
        }
    }
}

const SEQUENCE_LENGTH: usize = 500;

/// Any list of steps is valid, because the model skips those that do not apply. Shrinking can therefore drop any step.
pub(crate) fn sequence(seed: u64) -> (Setup, Vec<Step>) {
    let rng = &mut Rng::with_seed(seed);
    let setup = Setup {
        has_tenants: rng.bool(),
        prefers_partitions: rng.bool(),
    };
    let step = |_| Step {
        service: rng.usize(..2),
        label: rng.u32(..),
        operation: operation(rng),
    };
    (setup, (0..SEQUENCE_LENGTH).map(step).collect())
}

fn operation(rng: &mut Rng) -> Operation {
    use Behavior::*;
    use FailPoint::{AfterCommit, BeforeCommit, BeforeStore};
    use Operation::*;
    let behavior = match rng.u8(..100) {
        ..85 => any(rng, &[Succeed, Succeed, Fail, Postpone, Reject, Reject]),
        _ => Crash(any(rng, &[BeforeStore, BeforeCommit, AfterCommit])),
    };
    match rng.u8(..100) {
        ..12 => Deliver(behavior),
        12..30 => Duplicate(behavior),
        30..40 => Redeliver(behavior),
        40..54 => Replay(behavior),
        54..66 => any(rng, &[RetryNow(behavior), ForceReplay(behavior)]),
        66..90 => any(rng, &[Discard, Cancel, Skip, Resume, ExpireLeases, Purge]),
        _ => any(rng, &[Erase, Fix, Pause, SwitchMode, AdvanceTime]),
    }
}

fn any<T: Copy>(rng: &mut Rng, choices: &[T]) -> T {
    choices[rng.usize(..choices.len())]
}
