//! The options of a handler.

use std::any::{TypeId, type_name};
use std::panic::Location;
use std::time::Duration;

use super::isolation::Isolation;
use crate::message::Place;

/// The options of a handler, with defaults filled in.
///
/// [`macro@crate::inbox_handler`] creates this from its arguments.
///
/// # Examples
///
/// ```
/// # use inbox_core::__internal::HandlerSpec;
/// # use inbox_core::handler::RetryDelays;
/// # use inbox_core::*;
/// # use std::time::Duration;
/// let spec = HandlerSpec::new("billing", "charge")
///     .on(&["OrderPlaced"])
///     .order_by(const { &Place::payload("/account") })
///     .timeout(Duration::from_secs(5))
///     .retry(RetryDelays::new().first_delay(Duration::from_millis(200)));
/// assert!(!spec.is_stored());
/// ```
#[derive(Debug, Clone, Copy)]
#[non_exhaustive]
pub struct HandlerSpec {
    /// The consumer under whose name messages are claimed.
    pub consumer: &'static str,
    /// The function's path, for logs and error messages.
    pub name: &'static str,
    /// The file in which the function is defined.
    pub file: &'static str,
    /// The line on which the function is defined.
    pub line: u32,
    /// The message types that the handler accepts. If empty, it accepts every message from its sources.
    pub on: &'static [&'static str],
    /// The sources that the handler listens to. If empty, it listens to every source.
    pub from: &'static [&'static str],
    /// Where the message id comes from. If this is `None`, the source decides.
    pub id: Option<&'static Place>,
    /// Where the message's creation time comes from, if it has one.
    pub created_at: Option<&'static Place>,
    /// How long one call may take. Defaults to 30 seconds.
    pub timeout: Duration,
    /// The number of failed attempts after which a message is dead-lettered. If this is `None` (the default), a message
    /// is retried for a day, or dead-lettered after five attempts if the failure is permanent.
    pub max_attempts: Option<u32>,
    /// The delays between attempts. Defaults to the builder's retry policy.
    pub retry: RetryDelays,
    /// The isolation level of the transaction. `None` means the pool's.
    pub isolation: Option<Isolation>,
    /// How many waiting messages may share a transaction. If this is `None` (the default), each has its own.
    pub messages_per_transaction: Option<usize>,
    /// Where the ordering key comes from. If this is `None`, the source's own key is used, if it has one.
    pub order_by: Option<&'static Place>,
    /// Whether a message that has nothing in the place of `order_by` runs unordered. By default, it is dead-lettered.
    pub allows_missing_key: bool,
    /// The limits of a batch, or `None` if the handler takes one message per call.
    pub batch: Option<BatchLimits>,
    /// Whether a message is acked after it is processed or after it is stored. Defaults to [`Mode::Inline`].
    pub mode: Mode,
    /// Whether a dead letter blocks later messages with the same ordering key. By default, it does.
    pub after_dead_letter: AfterDeadLetter,
    /// The header or payload field that holds the earliest time at which a stored message may run, if any.
    pub not_before: Option<&'static Place>,
    /// Whether the handler takes [`Steps`](crate::Steps) instead of a transaction. If so, it gets one message at a
    /// time.
    pub has_steps: bool,
    /// The type that the attribute generated, by which `name::process` finds the handler. Names need not be unique.
    #[doc(hidden)]
    pub companion: Option<TypeId>,
}

impl HandlerSpec {
    /// Creates a spec with default options. The caller's location is recorded as the handler's file and line.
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
            id: None,
            created_at: None,
            timeout: Duration::from_secs(30),
            max_attempts: None,
            retry: RetryDelays::new(),
            isolation: None,
            messages_per_transaction: None,
            order_by: None,
            allows_missing_key: false,
            batch: None,
            mode: Mode::Inline,
            after_dead_letter: AfterDeadLetter::Block,
            not_before: None,
            has_steps: false,
            companion: None,
        }
    }

    /// Creates a spec that is named after the type `Named`.
    #[doc(hidden)]
    #[must_use]
    #[track_caller]
    pub fn of<Named: 'static>(consumer: &'static str) -> Self {
        Self {
            companion: Some(TypeId::of::<Named>()),
            ..Self::new(consumer, type_name::<Named>())
        }
    }

    /// Sets the message types that the handler accepts. Defaults to all types.
    #[must_use]
    pub const fn on(mut self, types: &'static [&'static str]) -> Self {
        self.on = types;
        self
    }

    /// Sets the sources that the handler listens to. Defaults to all sources.
    #[must_use]
    pub const fn from(mut self, sources: &'static [&'static str]) -> Self {
        self.from = sources;
        self
    }

    /// Sets where the message id comes from. Defaults to the source's places.
    #[must_use]
    pub const fn id(mut self, id: &'static Place) -> Self {
        self.id = Some(id);
        self
    }

    /// Sets where the message's creation time comes from. By default, messages have none.
    ///
    /// The inbox uses the time to dead-letter messages that are too old to be checked for duplicates, and to choose the
    /// partition of a claim. **A producer that sets a new time when it retries gets doubled effects**, because the
    /// copies can count as different messages. Only [`Place::TimeInId`] rules that out.
    #[must_use]
    pub const fn created_at(mut self, from: &'static Place) -> Self {
        self.created_at = Some(from);
        self
    }

    /// Sets how long one call may take. Defaults to 30 seconds.
    #[must_use]
    pub const fn timeout(mut self, timeout: Duration) -> Self {
        self.timeout = timeout;
        self
    }

    /// Sets the number of failed attempts after which a message is dead-lettered.
    ///
    /// By default, a message is retried for a day, or dead-lettered after five attempts if the failure is permanent.
    #[must_use]
    pub const fn max_attempts(mut self, attempts: u32) -> Self {
        self.max_attempts = Some(attempts);
        self
    }

    /// Sets the delays between attempts. Defaults to the builder's retry policy.
    #[must_use]
    pub const fn retry(mut self, delays: RetryDelays) -> Self {
        self.retry = delays;
        self
    }

    /// Lets up to this many waiting messages share a transaction. By default, each has its own.
    ///
    /// The handler must meet the conditions in "Shared transactions", in the reference of `inbox_handler`.
    #[must_use]
    pub const fn messages_per_transaction(mut self, messages: usize) -> Self {
        self.messages_per_transaction = Some(messages);
        self
    }

    /// Sets where the ordering key comes from. Defaults to the source's own key, if it has one.
    ///
    /// If a message has no such key, an inline handler processes it without ordering. A stored handler dead-letters it.
    #[must_use]
    pub const fn order_by(mut self, by: &'static Place) -> Self {
        self.order_by = Some(by);
        self
    }

    /// Makes this a batch handler with the given limits. By default, a handler takes one message per call.
    #[must_use]
    pub const fn batch(mut self, limits: BatchLimits) -> Self {
        self.batch = Some(limits);
        self
    }

    /// Sets the isolation level. Defaults to the pool's.
    #[must_use]
    pub const fn isolation(mut self, isolation: Isolation) -> Self {
        self.isolation = Some(isolation);
        self
    }

    /// Sets when a message is acked. Defaults to [`Mode::Inline`].
    #[must_use]
    pub const fn mode(mut self, mode: Mode) -> Self {
        self.mode = mode;
        self
    }

    /// Lets a message run unordered if it has nothing in the place of [`order_by`](Self::order_by()).
    #[must_use]
    pub const fn allow_missing_key(mut self) -> Self {
        self.allows_missing_key = true;
        self
    }

    /// Sets whether a dead letter blocks its ordering key. Defaults to [`AfterDeadLetter::Block`].
    ///
    /// Requires [`order_by`](Self::order_by()).
    #[must_use]
    pub const fn after_dead_letter(mut self, policy: AfterDeadLetter) -> Self {
        self.after_dead_letter = policy;
        self
    }

    /// Returns `true` if a dead letter keeps the later messages of its key waiting. A source's own key does not.
    #[must_use]
    pub const fn blocks_key(&self) -> bool {
        self.order_by.is_some() && matches!(self.after_dead_letter, AfterDeadLetter::Block)
    }

    /// Sets the header or payload field that holds the earliest time at which a message may run.
    ///
    /// By default, messages run immediately.
    ///
    /// Requires [`Mode::Stored`].
    #[must_use]
    pub const fn not_before(mut self, from: &'static Place) -> Self {
        self.not_before = Some(from);
        self
    }

    /// Returns `true` if the mode is [`Mode::Stored`].
    #[must_use]
    pub const fn is_stored(&self) -> bool {
        matches!(self.mode, Mode::Stored)
    }
}

/// The point at which a message is acked.
///
/// Both modes write the same claims, so you can switch a handler from one to the other.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
#[non_exhaustive]
pub enum Mode {
    /// The message is acked after the handler's transaction commits, or after it was parked or dead-lettered.
    #[default]
    Inline,
    /// The message is acked once it is stored in the database. The handler processes it from there.
    Stored,
}

/// The effect of a dead letter on later messages with the same ordering key.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
#[non_exhaustive]
pub enum AfterDeadLetter {
    /// The ordering key is blocked until an operator resumes or skips the dead letter. Other keys are not affected.
    #[default]
    Block,
    /// Later messages are processed without waiting for the dead letter.
    Continue,
}

/// A handler's overrides for the delays between attempts. Unset values come from the builder's retry policy.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
#[non_exhaustive]
pub struct RetryDelays {
    /// The delay after the first failure. Later delays grow from this value.
    pub first_delay: Option<Duration>,
    /// The maximum delay.
    pub max_delay: Option<Duration>,
}

impl RetryDelays {
    /// Creates a value that overrides nothing.
    #[must_use]
    pub const fn new() -> Self {
        Self {
            first_delay: None,
            max_delay: None,
        }
    }

    /// Sets the delay after the first failure.
    #[must_use]
    pub const fn first_delay(mut self, delay: Duration) -> Self {
        self.first_delay = Some(delay);
        self
    }

    /// Sets the maximum delay.
    #[must_use]
    pub const fn max_delay(mut self, delay: Duration) -> Self {
        self.max_delay = Some(delay);
        self
    }
}

/// The maximum size of a batch, and how long it waits to fill up.
///
/// # Examples
///
/// ```
/// # use inbox_core::__internal::{BatchLimits, HandlerSpec};
/// # use inbox_core::*;
/// # use std::time::Duration;
/// let limits = BatchLimits::new(500).linger(Duration::from_millis(5));
/// let spec = HandlerSpec::new("ledger", "post").batch(limits);
/// ```
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub struct BatchLimits {
    /// The maximum number of messages per call.
    pub max: usize,
    /// How long a partial batch waits for more messages. Defaults to zero, which takes only those already queued.
    pub linger: Duration,
}

impl BatchLimits {
    /// Creates limits for batches of at most `max` messages that do not wait to fill up.
    #[must_use]
    pub const fn new(max: usize) -> Self {
        Self {
            max,
            linger: Duration::ZERO,
        }
    }

    /// Sets how long a partial batch waits for more messages. Defaults to zero.
    #[must_use]
    pub const fn linger(mut self, linger: Duration) -> Self {
        self.linger = linger;
        self
    }
}
