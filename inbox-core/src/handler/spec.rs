//! The options of a handler, as its attribute states them.

use std::any::type_name;
use std::panic::Location;
use std::time::Duration;

use super::isolation::Isolation;
use crate::message::{IdFrom, NotBefore, OrderBy};

/// What the attribute said about a handler, with the defaults filled in.
#[derive(Debug, Clone, Copy)]
#[non_exhaustive]
pub struct HandlerSpec {
    /// The consumer under whose name messages are claimed.
    pub consumer: &'static str,
    /// The function's path, for messages to people.
    pub name: &'static str,
    /// The file of the function.
    pub file: &'static str,
    /// The line of the function.
    pub line: u32,
    /// The message types it takes; empty: every message of its sources.
    pub on: &'static [&'static str],
    /// The sources it listens to; empty: every source.
    pub from: &'static [&'static str],
    /// Where the message id comes from.
    pub id: IdFrom,
    /// How long one call may take. Default 30 s.
    pub timeout: Duration,
    /// How many counted failures make a dead letter. Default `None`: as many as fit into a day, or five where a repeat
    /// cannot mend the failure.
    pub max_attempts: Option<u32>,
    /// How long a message waits after a counted failure. Default: as the builder's policy says.
    pub retry: RetryDelays,
    /// The isolation level of its transaction. Default read committed.
    pub isolation: Isolation,
    /// Whether each message gets a transaction of its own. Default `false`: messages that wait for the handler
    /// share one, and when that fails each is tried alone, so that what a handler does outside of its
    /// transaction can happen once more.
    pub own_transaction: bool,
    /// Where the ordering key comes from; `None`: the source's own key, where it has one.
    pub order_by: Option<OrderBy>,
    /// How many messages one call takes at most; `None`: the handler takes one message.
    pub batch: Option<BatchLimits>,
    /// Whether a message is acked after it was processed, or after it was stored. Default inline.
    pub mode: Mode,
    /// What a dead letter means for the stored messages with its ordering key. Default: they wait.
    pub on_dead_letter: OnDeadLetter,
    /// Where a stored message says when it is due; `None`: every message is due at once.
    pub not_before: Option<NotBefore>,
    /// Whether it takes [`Steps`](crate::Steps) in place of a transaction. It then gets one message at a time.
    pub has_steps: bool,
}

impl HandlerSpec {
    /// A handler with all options at their defaults, defined where this is called.
    #[must_use]
    #[track_caller]
    pub const fn new(consumer: &'static str, name: &'static str) -> Self {
        let place = Location::caller();
        Self {
            consumer,
            name,
            file: place.file(),
            line: place.line(),
            on: &[],
            from: &[],
            id: IdFrom::MessageId,
            timeout: Duration::from_secs(30),
            max_attempts: None,
            retry: RetryDelays::new(),
            isolation: Isolation::ReadCommitted,
            own_transaction: false,
            order_by: None,
            batch: None,
            mode: Mode::Inline,
            on_dead_letter: OnDeadLetter::Stop,
            not_before: None,
            has_steps: false,
        }
    }

    /// A handler named like the type `Named`.
    #[doc(hidden)]
    #[must_use]
    #[track_caller]
    pub fn of<Named>(consumer: &'static str) -> Self {
        Self::new(consumer, type_name::<Named>())
    }

    /// Sets the message types.
    #[must_use]
    pub const fn on(mut self, types: &'static [&'static str]) -> Self {
        self.on = types;
        self
    }

    /// Sets the sources.
    #[must_use]
    pub const fn from(mut self, sources: &'static [&'static str]) -> Self {
        self.from = sources;
        self
    }

    /// Sets where the message id comes from.
    #[must_use]
    pub const fn id(mut self, id: IdFrom) -> Self {
        self.id = id;
        self
    }

    /// Sets the time limit of a call.
    #[must_use]
    pub const fn timeout(mut self, timeout: Duration) -> Self {
        self.timeout = timeout;
        self
    }

    /// Sets the number of counted failures that make a dead letter.
    #[must_use]
    pub const fn max_attempts(mut self, attempts: u32) -> Self {
        self.max_attempts = Some(attempts);
        self
    }

    /// Sets the delays after counted failures.
    #[must_use]
    pub const fn retry(mut self, delays: RetryDelays) -> Self {
        self.retry = delays;
        self
    }

    /// Sets whether each message gets a transaction of its own.
    #[must_use]
    pub const fn own_transaction(mut self, own: bool) -> Self {
        self.own_transaction = own;
        self
    }

    /// Sets where the ordering key comes from.
    #[must_use]
    pub const fn order_by(mut self, by: OrderBy) -> Self {
        self.order_by = Some(by);
        self
    }

    /// Sets how many messages one call takes.
    #[must_use]
    pub const fn batch(mut self, limits: BatchLimits) -> Self {
        self.batch = Some(limits);
        self
    }

    /// Sets the isolation level.
    #[must_use]
    pub const fn isolation(mut self, isolation: Isolation) -> Self {
        self.isolation = isolation;
        self
    }

    /// Sets the mode.
    #[must_use]
    pub const fn mode(mut self, mode: Mode) -> Self {
        self.mode = mode;
        self
    }

    /// Sets what a dead letter means for the messages behind it. Needs [`Mode::Stored`] and
    /// [`order_by`](Self::order_by()).
    #[must_use]
    pub const fn on_dead_letter(mut self, policy: OnDeadLetter) -> Self {
        self.on_dead_letter = policy;
        self
    }

    /// Sets where a message says when it is due. Needs [`Mode::Stored`].
    #[must_use]
    pub const fn not_before(mut self, from: NotBefore) -> Self {
        self.not_before = Some(from);
        self
    }

    /// Whether its mode is [`Mode::Stored`].
    #[must_use]
    pub const fn is_stored(&self) -> bool {
        matches!(self.mode, Mode::Stored)
    }
}

/// When a message is acked. Both modes make the same claims, so a handler can be switched from one to the other.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum Mode {
    /// After the handler's transaction has committed.
    #[default]
    Inline,
    /// After it was stored in the database, from where the handler gets it.
    Stored,
}

/// What becomes of the stored messages that wait behind one that is given up.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum OnDeadLetter {
    /// They wait until an operator resumes or skips it. Messages with other ordering keys go on.
    #[default]
    Stop,
    /// They go on without it.
    Continue,
}

/// What a handler says about the delays after its counted failures. What it does not say is the builder's.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
#[non_exhaustive]
pub struct RetryDelays {
    /// The delay after the first failure, from which the further ones grow.
    pub first: Option<Duration>,
    /// The maximum delay.
    pub max_delay: Option<Duration>,
}

impl RetryDelays {
    /// All delays are the builder's.
    #[must_use]
    pub const fn new() -> Self {
        Self {
            first: None,
            max_delay: None,
        }
    }

    /// Sets the delay after the first failure.
    #[must_use]
    pub const fn first(mut self, delay: Duration) -> Self {
        self.first = Some(delay);
        self
    }

    /// Sets the maximum delay.
    #[must_use]
    pub const fn max_delay(mut self, delay: Duration) -> Self {
        self.max_delay = Some(delay);
        self
    }
}

/// How many messages one call of a batch handler takes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub struct BatchLimits {
    /// The most messages of a call.
    pub max: usize,
    /// How long a batch that is not full waits for more messages. Default zero: it takes what waits already.
    pub linger: Duration,
}

impl BatchLimits {
    /// At most `max` messages, without waiting for more.
    #[must_use]
    pub const fn new(max: usize) -> Self {
        Self {
            max,
            linger: Duration::ZERO,
        }
    }

    /// Sets how long a batch that is not full waits.
    #[must_use]
    pub const fn linger(mut self, linger: Duration) -> Self {
        self.linger = linger;
        self
    }
}
