//! The bounds of `register`, which give clear compile errors for anything but a handler on the right database.

use super::function::{Handler, HandlerFuture, failed_call};
use super::hooks::Hooks;
use super::incoming::Incoming;
use super::spec::HandlerSpec;
use super::state::Requirements;
use super::steps::Steps;
use crate::database::Database;
use crate::tx::Tx;

/// A [`Handler`] that an inbox on the database `Db` can run.
#[diagnostic::on_unimplemented(
    message = "`{Self}` is not an inbox handler",
    label = "expected `name::handler()`",
    note = "annotate the function with `#[inbox_handler(consumer = \"...\")]` and register `name::handler()`, not the function itself"
)]
pub trait HandlerOn<Db: Database>: Send + Sync + 'static {
    /// Calls [`Handler::spec`].
    fn spec(&self) -> HandlerSpec;

    /// Calls [`Handler::requirements`].
    fn requirements(&self, requirements: &mut Requirements);

    /// Calls [`Handler::hooks`].
    fn hooks(&self) -> Hooks<Db>;

    /// Calls [`Handler::call`] with the inbox's transaction.
    fn call<'a>(&'a self, incoming: &'a [Incoming<'_>], tx: &'a mut Tx<Db>) -> HandlerFuture<'a>;

    /// Calls [`Handler::call_with_steps`] with the inbox's steps.
    fn call_with_steps(
        &self,
        incoming: &[Incoming<'_>],
        steps: Steps<Db>,
    ) -> HandlerFuture<'static>;
}

impl<H, Db> HandlerOn<Db> for H
where
    H: Handler,
    H::Db: SameDatabase<Db>,
    Db: Database,
{
    fn spec(&self) -> HandlerSpec {
        Handler::spec(self)
    }

    fn requirements(&self, requirements: &mut Requirements) {
        Handler::requirements(self, requirements);
    }

    fn hooks(&self) -> Hooks<Db> {
        H::Db::same_hooks(Handler::hooks(self))
    }

    fn call<'a>(&'a self, incoming: &'a [Incoming<'_>], tx: &'a mut Tx<Db>) -> HandlerFuture<'a> {
        Handler::call(self, incoming, H::Db::same(tx))
    }

    fn call_with_steps(
        &self,
        incoming: &[Incoming<'_>],
        steps: Steps<Db>,
    ) -> HandlerFuture<'static> {
        Handler::call_with_steps(self, incoming, H::Db::same_steps(steps))
    }
}

/// A placeholder for a handler with a compile error, so that registering it does not cause a second error.
#[derive(Debug, Clone, Copy, Default)]
pub struct Rejected(());

/// Mirrors the methods of [`HandlerFn`](super::function::HandlerFn).
macro_rules! ignored_options {
    ($($name:ident),*) => {$(
        /// Does nothing.
        #[must_use]
        pub fn $name<T>(self, _: T) -> Self {
            self
        }
    )*};
}

impl Rejected {
    ignored_options!(middleware, dead_letter_hook, timeout, max_attempts, retry);

    /// Creates the placeholder.
    #[must_use]
    pub const fn new() -> Self {
        Self(())
    }
}

/// These methods never run, because the program does not compile.
impl<Db: Database> HandlerOn<Db> for Rejected {
    fn spec(&self) -> HandlerSpec {
        HandlerSpec::new("rejected", "rejected")
    }

    fn requirements(&self, _requirements: &mut Requirements) {}

    fn hooks(&self) -> Hooks<Db> {
        Hooks::default()
    }

    fn call<'a>(&'a self, _incoming: &'a [Incoming<'_>], _tx: &'a mut Tx<Db>) -> HandlerFuture<'a> {
        failed_call("the handler did not compile")
    }

    fn call_with_steps(
        &self,
        _incoming: &[Incoming<'_>],
        _steps: Steps<Db>,
    ) -> HandlerFuture<'static> {
        failed_call("the handler did not compile")
    }
}

/// A bound that requires a handler and its inbox to use the same database. It exists to give a clear compile error.
#[diagnostic::on_unimplemented(
    message = "this handler works on `{Self}`, but the inbox is on `{Db}`",
    label = "its transaction is `Tx<{Self}>`",
    note = "write `tx: &mut Tx<{Db}>` in the handler, or register it with an inbox that was built from a `Pool<{Self}>`"
)]
pub trait SameDatabase<Db: Database>: Database {
    /// Returns the inbox's transaction as the handler's transaction type.
    fn same(tx: &mut Tx<Db>) -> &mut Tx<Self>;

    /// Returns the inbox's steps as the handler's steps type.
    fn same_steps(steps: Steps<Db>) -> Steps<Self>;

    /// Returns the handler's hooks as the inbox's hooks type.
    fn same_hooks(hooks: Hooks<Self>) -> Hooks<Db>;
}

impl<Db: Database> SameDatabase<Db> for Db {
    fn same(tx: &mut Tx<Db>) -> &mut Tx<Self> {
        tx
    }

    fn same_steps(steps: Steps<Db>) -> Steps<Self> {
        steps
    }

    fn same_hooks(hooks: Hooks<Self>) -> Hooks<Db> {
        hooks
    }
}
