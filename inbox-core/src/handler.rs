use std::any::type_name;
use std::fmt;
use std::future::Future;
use std::panic::Location;
use std::pin::Pin;
use std::time::Duration;

use crate::db::InboxDatabase;
use crate::error::CallError;
use crate::extract::Requirements;
use crate::incoming::Incoming;
use crate::tx::Tx;

/// The future of one call of a handler.
pub type HandlerFuture<'a> = Pin<Box<dyn Future<Output = Result<(), CallError>> + Send + 'a>>;

/// A handler as the runtime sees it. [`HandlerFn`] is the one that [`macro@crate::inbox_handler`] makes.
#[diagnostic::on_unimplemented(
    message = "`{Self}` is not an inbox handler",
    label = "expected `name::handler()`",
    note = "annotate the function with `#[inbox_handler(consumer = \"...\")]` and register `name::handler()`, not the function itself"
)]
pub trait Handler: Send + Sync + 'static {
    /// The database whose transaction the handler takes.
    type Db: InboxDatabase;

    /// Everything that the attribute said. Asked once, before the first message.
    fn spec(&self) -> HandlerSpec;

    /// What the parameters need from the builder. Asked once, before the first message.
    fn requirements(&self, needs: &mut Requirements);

    /// Decodes, extracts and runs the handler in the open transaction.
    ///
    /// A handler of single messages gets exactly one; the slice is there for handlers of batches.
    fn call<'a>(
        &'a self,
        incoming: &'a [Incoming<'_>],
        tx: &'a mut Tx<Self::Db>,
    ) -> HandlerFuture<'a>;
}

/// What `name::handler()` returns: the function, and what its attribute said.
///
/// Handlers on one database are of one type.
///
/// ```
/// # #[cfg(feature = "postgres")] {
/// use inbox_core::{HandlerError, HandlerFn, Tx, inbox_handler};
/// use sqlx::Postgres;
///
/// #[inbox_handler(consumer = "billing")]
/// async fn charge(_account: String, _tx: &mut Tx<Postgres>) -> Result<(), HandlerError> {
///     Ok(())
/// }
///
/// #[inbox_handler(consumer = "shipping")]
/// async fn ship(_account: String, _tx: &mut Tx<Postgres>) -> Result<(), HandlerError> {
///     Ok(())
/// }
///
/// fn handlers() -> [HandlerFn<Postgres>; 2] {
///     [charge::handler(), ship::handler()]
/// }
/// # assert_eq!(handlers().len(), 2);
/// # }
/// ```
#[must_use = "it gets no messages until it is registered: `.register(name::handler())`"]
pub struct HandlerFn<Db: InboxDatabase> {
    spec: HandlerSpec,
    requirements: &'static [fn(&mut Requirements)],
    call: CallFn<Tx<Db>>,
}

/// Decodes, extracts and runs a function that takes `&mut T`.
pub(crate) type CallFn<T> = for<'a> fn(&'a [Incoming<'_>], &'a mut T) -> HandlerFuture<'a>;

impl<Db: InboxDatabase> HandlerFn<Db> {
    pub(crate) const fn new(
        spec: HandlerSpec,
        requirements: &'static [fn(&mut Requirements)],
        call: CallFn<Tx<Db>>,
    ) -> Self {
        Self {
            spec,
            requirements,
            call,
        }
    }
}

#[diagnostic::do_not_recommend]
impl<Db: InboxDatabase> Handler for HandlerFn<Db> {
    type Db = Db;

    fn spec(&self) -> HandlerSpec {
        self.spec
    }

    fn requirements(&self, needs: &mut Requirements) {
        for ask in self.requirements {
            ask(needs);
        }
    }

    fn call<'a>(&'a self, incoming: &'a [Incoming<'_>], tx: &'a mut Tx<Db>) -> HandlerFuture<'a> {
        (self.call)(incoming, tx)
    }
}

impl<Db: InboxDatabase> fmt::Debug for HandlerFn<Db> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("HandlerFn")
            .field("spec", &self.spec)
            .finish_non_exhaustive()
    }
}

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
    /// Where the message's identity comes from.
    pub id: IdFrom,
    /// How long one call may take. Default 30 s.
    pub timeout: Duration,
    /// How many counted failures make a dead letter. Default 5.
    pub max_attempts: u32,
    /// How long a message waits after a counted failure. Default: as the builder's policy says.
    pub retry: RetryDelays,
    /// The isolation level of its transaction. Default read committed.
    pub isolation: Isolation,
    /// Whether each message gets a transaction of its own. Default `false`: messages that wait for the handler
    /// share one, and when that fails each is tried alone, so that what a handler does outside of its
    /// transaction can happen once more.
    pub own_transaction: bool,
    /// What orders its messages among each other; `None`: the source's own key, where it has one.
    pub order_by: Option<OrderBy>,
    /// How many messages one call takes at most; `None`: the handler takes one message.
    pub batch: Option<BatchLimits>,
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
            max_attempts: 5,
            retry: RetryDelays::new(),
            isolation: Isolation::ReadCommitted,
            own_transaction: false,
            order_by: None,
            batch: None,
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

    /// Sets the identity.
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
        self.max_attempts = attempts;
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

    /// Sets what orders its messages among each other.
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
}

/// Where the identity of a message comes from. It must be set by the producer and be the same each time the
/// message is sent.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
#[non_exhaustive]
pub enum IdFrom {
    /// The message id as the source finds it.
    #[default]
    MessageId,
    /// The value of a header.
    Header(&'static str),
    /// The string or integer at a JSON pointer (RFC 6901) into the payload.
    Payload(&'static str),
    /// `source` and `id` of a CloudEvent, which are unique together (CloudEvents 1.0.2, section `id`).
    CloudEvents,
}

/// What orders messages among each other. Messages with the same value go to one worker, one after another.
///
/// A message without the value, or whose value is no text and no integer, is ordered with no other.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum OrderBy {
    /// [`Envelope::key`](crate::Envelope::key): what the broker itself calls the key, the group or the routing key.
    Key,
    /// The value of a header.
    Header(&'static str),
    /// The string or integer at a JSON pointer (RFC 6901) into the payload.
    Payload(&'static str),
}

/// What a handler says about the delays after its counted failures. What it does not say is the builder's.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
#[non_exhaustive]
pub struct RetryDelays {
    /// The delay after the first failure, from which the further ones grow.
    pub first: Option<Duration>,
    /// The longest delay.
    pub longest: Option<Duration>,
}

impl RetryDelays {
    /// All delays are the builder's.
    #[must_use]
    pub const fn new() -> Self {
        Self {
            first: None,
            longest: None,
        }
    }

    /// Sets the delay after the first failure.
    #[must_use]
    pub const fn first(mut self, delay: Duration) -> Self {
        self.first = Some(delay);
        self
    }

    /// Sets the longest delay.
    #[must_use]
    pub const fn longest(mut self, delay: Duration) -> Self {
        self.longest = Some(delay);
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

/// The isolation level of a handler's transaction.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
#[non_exhaustive]
pub enum Isolation {
    /// Each statement sees what was committed before it. The level that the guarantees are proven for.
    #[default]
    ReadCommitted,
    /// All statements see one snapshot; conflicts are retried.
    RepeatableRead,
    /// As if one transaction ran after another; conflicts are retried.
    Serializable,
}

impl Isolation {
    /// The level in SQL's words.
    #[must_use]
    pub const fn as_sql(self) -> &'static str {
        match self {
            Self::ReadCommitted => "READ COMMITTED",
            Self::RepeatableRead => "REPEATABLE READ",
            Self::Serializable => "SERIALIZABLE",
        }
    }
}

/// Stands in for a handler whose definition was rejected with a compile error, so that its registration does
/// not add a second one.
#[derive(Debug, Clone, Copy, Default)]
pub struct Rejected(());

impl Rejected {
    /// The stand-in.
    #[must_use]
    pub const fn new() -> Self {
        Self(())
    }
}
