//! The operations, and how often each one is generated.

use fastrand::Rng;
use inbox_runtime::testing::FailPoint;

use crate::version::{Topic, Version};

/// The choices that hold for a whole sequence.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Setup {
    /// With tenants, pairs of messages have the same id.
    pub(crate) has_tenants: bool,
    /// Only PostgreSQL has partitions.
    pub(crate) prefers_partitions: bool,
    /// The service that has a dead-letter hook.
    pub(crate) hooked_service: usize,
    /// The service whose messages get their type from a transform.
    pub(crate) transformed_service: usize,
    /// The version of that service whose sources are `unordered()`. All others keep the order of a key in both modes.
    pub(crate) unordered_version: Option<Version>,
}

/// An operation on one service.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Step {
    pub(crate) service: usize,
    /// A new message gets this label. Other operations choose the message with the closest one, so that their choice
    /// stays the same when shrinking removes other messages.
    pub(crate) label: u32,
    /// The version that the operation applies to, if both are possible.
    pub(crate) version: Version,
    /// The topic of a new message, if a running version handles it.
    pub(crate) topic: Topic,
    pub(crate) operation: Operation,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Operation {
    Deliver(Behavior),
    /// The producer sends a copy, which the broker does not mark as redelivered.
    Duplicate(Behavior),
    Redeliver(Behavior),
    /// Delivers a message and all later ones of its source again, without marking them as redelivered.
    Rewind(Behavior),
    /// Delivers another payload under the id of a processed or waiting message.
    Collide,
    /// Replays a collision, whose id is still taken.
    ReplayCollision,
    ForgetCollision,
    /// Runs a processed stored message again.
    Rerun(Behavior),
    Replay(Behavior),
    /// Forces the replay of a message that has had no effect, but is late or has been passed in its key.
    ForceReplay(Behavior),
    RetryNow(Behavior),
    /// Replays a dead letter that has no consumer.
    ReplayUnrouted(Behavior),
    /// Ends the delay of a message that waits for its transform, and has no consumer yet.
    RetryUnrouted(Behavior),
    Discard,
    /// Deletes a dead letter, so that a copy may run.
    Forget,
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
    /// Starts the other version next to the running one. If that is the old version, this begins a rollback.
    Deploy,
    /// Stops one of two running versions.
    Retire,
    /// Replaces the mailer, which handles the local messages, with its other version.
    ReplaceMailer,
    /// Sends everything in the outbox again.
    Resend,
    ExpireLeases,
    /// Advances the time of both services by a day.
    AdvanceTime,
    /// Purges both services, and drops expired partitions.
    Purge,
}

/// How the transform and the handler treat a message from this step on.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) enum Behavior {
    #[default]
    Succeed,
    Fail,
    Postpone,
    /// Fails, and lets the later messages of its key pass.
    TooEarly,
    Reject,
    /// Succeeds, but the process crashes if the message reaches this point during the step.
    Crash(FailPoint),
    TransformFails,
    TransformRejects,
    /// The transform gives it a type that no handler takes. A row that was already routed succeeds.
    UnknownType,
}

impl Behavior {
    pub(crate) const OF_TRANSFORM: [Self; 3] = [
        Self::TransformFails,
        Self::TransformRejects,
        Self::UnknownType,
    ];
}

impl Operation {
    pub(crate) fn delivers(self) -> bool {
        matches!(
            self,
            Self::Deliver(_)
                | Self::Duplicate(_)
                | Self::Redeliver(_)
                | Self::Rewind(_)
                | Self::Collide
        )
    }

    pub(crate) fn behavior(self) -> Option<Behavior> {
        match self {
            Self::Deliver(behavior)
            | Self::Duplicate(behavior)
            | Self::Redeliver(behavior)
            | Self::Rewind(behavior)
            | Self::Rerun(behavior)
            | Self::Replay(behavior)
            | Self::ForceReplay(behavior)
            | Self::RetryNow(behavior)
            | Self::ReplayUnrouted(behavior)
            | Self::RetryUnrouted(behavior) => Some(behavior),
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
        // These follow the seed, so that the two sequences of a short run differ in all of them.
        prefers_partitions: seed.is_multiple_of(2),
        hooked_service: usize::from(seed.is_multiple_of(3)),
        transformed_service: usize::from(matches!(seed % 4, 1 | 2)),
        unordered_version: match seed % 5 {
            0 | 4 => Some(Version::Old),
            1 => Some(Version::New),
            _ => None,
        },
    };
    let step = |_| Step {
        service: rng.usize(..2),
        label: rng.u32(..),
        version: any(rng, &Version::ALL),
        topic: any(rng, Version::New.topics()),
        operation: operation(rng),
    };
    (setup, (0..SEQUENCE_LENGTH).map(step).collect())
}

fn operation(rng: &mut Rng) -> Operation {
    use Behavior::*;
    use FailPoint::{AfterCommit, BeforeCommit, BeforeStore};
    use Operation::*;
    let behavior = match rng.u8(..100) {
        ..68 => any(
            rng,
            &[Succeed, Succeed, Fail, Postpone, TooEarly, Reject, Reject],
        ),
        68..88 => any(rng, &Behavior::OF_TRANSFORM),
        _ => Crash(any(rng, &[BeforeStore, BeforeCommit, AfterCommit])),
    };
    match rng.u8(..127) {
        ..12 => Deliver(behavior),
        12..21 => Duplicate(behavior),
        21..23 => Rewind(behavior),
        23..30 => Redeliver(behavior),
        30..38 => Rerun(behavior),
        38..50 => Replay(behavior),
        50..60 => any(rng, &[RetryNow(behavior), ForceReplay(behavior)]),
        60..82 => any(rng, &[Discard, Cancel, Skip, Resume, ExpireLeases, Purge]),
        82..90 => any(rng, &[Deploy, Retire, Retire]),
        100..104 => any(rng, &[ReplaceMailer, ReplaceMailer, Resend]),
        120.. => any(rng, &[Collide, ReplayCollision, ForgetCollision]),
        104.. => any(rng, &[ReplayUnrouted(behavior), RetryUnrouted(behavior)]),
        _ => any(rng, &[Erase, Fix, Pause, SwitchMode, AdvanceTime, Forget]),
    }
}

fn any<T: Copy>(rng: &mut Rng, choices: &[T]) -> T {
    choices[rng.usize(..choices.len())]
}
