//! The trait through which the inbox calls a handler.

use std::fmt;
use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use super::hooks::{DeadLetterHook, Hooks};
use super::incoming::Incoming;
use super::middleware::Middleware;
use super::outcome::{CallError, ExtractError};
use super::spec::{HandlerSpec, RetryDelays};
use super::state::Requirements;
use super::steps::Steps;
use crate::database::Database;
use crate::tx::Tx;

/// The future of a handler call.
pub type HandlerFuture<'a> = Pin<Box<dyn Future<Output = Result<(), CallError>> + Send + 'a>>;

/// A message handler that the inbox can call.
///
/// [`macro@crate::inbox_handler`] creates a [`HandlerFn`], which implements this trait. Only our own tests implement it
/// by hand.
#[diagnostic::on_unimplemented(
    message = "`{Self}` is not an inbox handler",
    label = "expected `name::handler()`",
    note = "annotate the function with `#[inbox_handler(consumer = \"...\")]` and register `name::handler()`, not the function itself"
)]
pub trait Handler: Send + Sync + 'static {
    /// The database whose transaction the handler takes.
    type Db: Database;

    /// Returns the handler's options. Called once, at startup.
    fn spec(&self) -> HandlerSpec;

    /// Declares the state that the handler needs, so that `build()` can check for it. Called once, at startup.
    fn requirements(&self, requirements: &mut Requirements);

    /// Returns the handler's own middleware and dead-letter hook. Called once, at startup.
    ///
    /// Return `Hooks::default()` if there are none. A handler that wraps another must return that one's.
    fn hooks(&self) -> Hooks<Self::Db>;

    /// Decodes the messages, runs the extractors and calls the handler in the open transaction.
    ///
    /// `incoming` has exactly one element unless this is a batch handler.
    fn call<'a>(
        &'a self,
        incoming: &'a [Incoming<'_>],
        tx: &'a mut Tx<Self::Db>,
    ) -> HandlerFuture<'a>;

    /// Calls a handler that [has steps](HandlerSpec::has_steps). The inbox uses this instead of [`call`](Self::call).
    fn call_with_steps(
        &self,
        incoming: &[Incoming<'_>],
        steps: Steps<Self::Db>,
    ) -> HandlerFuture<'static> {
        let _ = (incoming, steps);
        failed_call("the handler does not take `Steps`")
    }
}

/// Returns a future that fails with a configuration error.
pub(super) fn failed_call(why: &'static str) -> HandlerFuture<'static> {
    Box::pin(std::future::ready(Err(
        ExtractError::misconfigured(why).into()
    )))
}

/// A handler function and its options, as returned by `name::handler()`.
///
/// All handlers for the same database have the same type, so you can put them in a collection.
///
/// # Examples
///
/// ```
/// # #[cfg(feature = "postgres")] {
/// use inbox_core::handler::HandlerFn;
/// use inbox_core::{HandlerError, Tx, inbox_handler};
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
pub struct HandlerFn<Db: Database> {
    spec: HandlerSpec,
    requirements: &'static [fn(&mut Requirements)],
    call: Call<Db>,
    hooks: Hooks<Db>,
}

impl<Db: Database> HandlerFn<Db> {
    /// Adds [`Middleware`] for this handler only. It runs inside the builder's middleware and any added before it.
    ///
    /// # Examples
    ///
    /// ```
    /// # use inbox_core::handler::{Database, HandlerFn};
    /// # use inbox_core::middleware::Middleware;
    /// # use inbox_core::*;
    /// # fn example<Db: Database>(handler: HandlerFn<Db>, audit: impl Middleware<Db>) {
    /// let handler = handler.middleware(audit);
    /// # }
    /// ```
    pub fn middleware(mut self, middleware: impl Middleware<Db>) -> Self {
        self.hooks.middleware.push(Arc::new(middleware));
        self
    }

    /// Sets the [`DeadLetterHook`], which commits with the dead letter of a rejected or exhausted message.
    ///
    /// Every delivery for this consumer then checks for an open dead letter, which adds a statement to its claim. A replay
    /// does not undo the hook, so the inbox's builder must explicitly enable or disable its `circuit_breaker`.
    ///
    /// # Examples
    ///
    /// ```
    /// # use inbox_core::handler::{Database, DeadLetterHook, HandlerFn};
    /// # use inbox_core::*;
    /// # fn example<Db: Database>(handler: HandlerFn<Db>, mark_failed: impl DeadLetterHook<Db>) {
    /// let handler = handler.dead_letter_hook(mark_failed);
    /// # }
    /// ```
    pub fn dead_letter_hook(mut self, hook: impl DeadLetterHook<Db>) -> Self {
        self.hooks.dead_letter = Some(Arc::new(hook));
        self
    }

    /// Overrides the attribute's `timeout`, which limits how long one call may take.
    ///
    /// # Examples
    ///
    /// ```
    /// # use inbox_core::handler::{Database, HandlerFn, RetryDelays};
    /// # use inbox_core::*;
    /// # use std::time::Duration;
    /// # fn example<Db: Database>(handler: HandlerFn<Db>) {
    /// let handler = handler
    ///     .timeout(Duration::from_secs(5))
    ///     .max_attempts(20)
    ///     .messages_per_transaction(16)
    ///     .retry(RetryDelays::new().max_delay(Duration::from_secs(600)));
    /// # }
    /// ```
    pub const fn timeout(mut self, timeout: Duration) -> Self {
        self.spec.timeout = timeout;
        self
    }

    /// Overrides the attribute's `max_attempts`. See [`timeout`](Self::timeout) for an example.
    pub const fn max_attempts(mut self, attempts: u32) -> Self {
        self.spec.max_attempts = Some(attempts);
        self
    }

    /// Overrides the attribute's `messages_per_transaction`. See [`timeout`](Self::timeout) for an example.
    ///
    /// The handler must meet the conditions in "Shared transactions", in the reference of `inbox_handler`.
    pub const fn messages_per_transaction(mut self, messages: usize) -> Self {
        self.spec.messages_per_transaction = Some(messages);
        self
    }

    /// Overrides the attribute's `retry` with the delays that are set. See [`timeout`](Self::timeout) for an example.
    pub fn retry(mut self, delays: RetryDelays) -> Self {
        let own = &mut self.spec.retry;
        own.first_delay = delays.first_delay.or(own.first_delay);
        own.max_delay = delays.max_delay.or(own.max_delay);
        self
    }
}

enum Call<Db: Database> {
    InTx(CallFn<Tx<Db>>),
    WithSteps(StepsFn<Steps<Db>>),
}

/// Calls a handler that takes its transaction as `&mut T`.
type CallFn<T> = for<'a> fn(&'a [Incoming<'_>], &'a mut T) -> HandlerFuture<'a>;

/// Calls a handler that takes its steps as `T`.
type StepsFn<T> = fn(&[Incoming<'_>], T) -> HandlerFuture<'static>;

#[diagnostic::do_not_recommend]
impl<Db: Database> Handler for HandlerFn<Db> {
    type Db = Db;

    fn spec(&self) -> HandlerSpec {
        self.spec
    }

    fn requirements(&self, requirements: &mut Requirements) {
        for ask in self.requirements {
            ask(requirements);
        }
    }

    fn hooks(&self) -> Hooks<Db> {
        self.hooks.clone()
    }

    fn call<'a>(&'a self, incoming: &'a [Incoming<'_>], tx: &'a mut Tx<Db>) -> HandlerFuture<'a> {
        match self.call {
            Call::InTx(call) => call(incoming, tx),
            Call::WithSteps(_) => {
                failed_call("the handler takes `Steps`, but was given a transaction")
            }
        }
    }

    fn call_with_steps(
        &self,
        incoming: &[Incoming<'_>],
        steps: Steps<Db>,
    ) -> HandlerFuture<'static> {
        match self.call {
            Call::WithSteps(call) => call(incoming, steps),
            Call::InTx(_) => failed_call("the handler does not take `Steps`"),
        }
    }
}

impl<Db: Database> fmt::Debug for HandlerFn<Db> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("HandlerFn")
            .field("spec", &self.spec)
            .finish_non_exhaustive()
    }
}

/// The transaction type that a handler's second parameter borrows. Implemented only for [`Tx`].
#[diagnostic::on_unimplemented(
    message = "the second parameter of an inbox handler must be `&mut Tx<DB>`, found `&mut {Self}`",
    label = "not an inbox transaction",
    note = "write `&mut Tx<Postgres>`, `&mut Tx<MySql>` or `&mut Tx<Sqlite>`; it is an sqlx executor, and `as_sqlx()` borrows it as a `Transaction`",
    note = "statements run through anything else are not rolled back together with the claim"
)]
pub trait HandlerTx: Sized + Sealed {
    /// The database.
    type Db: Database;

    /// Creates a handler. Generated code calls this through the parameter's type.
    #[doc(hidden)]
    fn handler(
        spec: HandlerSpec,
        requirements: &'static [fn(&mut Requirements)],
        call: CallFn<Self>,
    ) -> HandlerFn<Self::Db>;
}

/// Not exported, so that only [`Tx`] implements [`HandlerTx`] and only [`Steps`] implements [`HandlerSteps`].
pub trait Sealed {}

impl<Db: Database> Sealed for Tx<Db> {}

impl<Db: Database> HandlerTx for Tx<Db> {
    type Db = Db;

    fn handler(
        spec: HandlerSpec,
        requirements: &'static [fn(&mut Requirements)],
        call: CallFn<Self>,
    ) -> HandlerFn<Db> {
        HandlerFn {
            spec,
            requirements,
            call: Call::InTx(call),
            hooks: Hooks::default(),
        }
    }
}

/// The type of a handler's second parameter if it is passed by value. Implemented only for [`Steps`].
#[diagnostic::on_unimplemented(
    message = "the second parameter of an inbox handler must be `&mut Tx<DB>` or `Steps<DB>`, found `{Self}`",
    label = "not the inbox's `Steps`",
    note = "write `Steps<Postgres>`, `Steps<MySql>` or `Steps<Sqlite>`, with `Steps` from this framework"
)]
pub trait HandlerSteps: Sized + Sealed {
    /// The database.
    type Db: Database;

    /// Creates a handler. Generated code calls this through the parameter's type.
    #[doc(hidden)]
    fn handler(
        spec: HandlerSpec,
        requirements: &'static [fn(&mut Requirements)],
        call: StepsFn<Self>,
    ) -> HandlerFn<Self::Db>;
}

impl<Db: Database> Sealed for Steps<Db> {}

impl<Db: Database> HandlerSteps for Steps<Db> {
    type Db = Db;

    fn handler(
        mut spec: HandlerSpec,
        requirements: &'static [fn(&mut Requirements)],
        call: StepsFn<Self>,
    ) -> HandlerFn<Db> {
        spec.has_steps = true;
        HandlerFn {
            spec,
            requirements,
            call: Call::WithSteps(call),
            hooks: Hooks::default(),
        }
    }
}
