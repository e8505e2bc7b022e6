//! The dead-letter hook, and the set of hooks that a handler is registered with.

use std::fmt;
use std::sync::Arc;

use futures_core::future::BoxFuture;
use futures_util::TryFutureExt as _;

use super::decode::Message;
use super::extract::FromDelivery;
use super::incoming::Incoming;
use super::middleware::Middleware;
use super::outcome::{DecodeError, ExtractError, IntoHandlerError};
use crate::database::Database;
use crate::error::HandlerError;
use crate::tx::Tx;

/// Code that runs in the transaction that dead-letters a message, for example to mark an order as failed.
///
/// Write it as an `async fn`, and pass it to
/// [`HandlerFn::dead_letter_hook`](crate::handler::HandlerFn::dead_letter_hook). It runs for a message that was
/// rejected or ran out of attempts, with the handler's middleware, isolation level and timeout. It commits once per
/// message, even if a replay fails again.
///
/// The hook is not always the last code that runs for its message. An earlier attempt in a frozen process can wake up
/// and make its external calls afterward, although it cannot commit.
///
/// If the hook fails, its changes are rolled back and the dead letter is stored with both errors. An infrastructure
/// failure, such as a conflict, a database outage or a missing table, is retried instead.
///
/// # Examples
///
/// ```
/// # use inbox_core::handler::{DeadLetterHook, FailedMessage};
/// # use inbox_core::*;
/// # use sqlx::Postgres;
/// # #[derive(serde::Deserialize)] struct Order { id: i64 }
/// async fn mark_failed(failed: FailedMessage<'_>, tx: &mut Tx<Postgres>) -> Result<(), HandlerError> {
///     let order: Order = failed.decode()?;
///     let update = sqlx::query("UPDATE orders SET status = 'failed' WHERE id = $1 AND status = 'pending'");
///     update.bind(order.id).execute(&mut *tx).await?;
///     Ok(())
/// }
/// # let _: &dyn DeadLetterHook<Postgres> = &mark_failed;
/// ```
#[diagnostic::on_unimplemented(
    message = "this is not a dead-letter hook for a handler on `{Db}`",
    label = "not a dead-letter hook",
    note = "write `async fn name(failed: FailedMessage<'_>, tx: &mut Tx<{Db}>) -> Result<(), HandlerError>`",
    note = "`failed.decode()` returns the message, and the future must be `Send`"
)]
pub trait DeadLetterHook<Db: Database>: Send + Sync + 'static {
    /// Runs the hook.
    fn call<'a>(
        &'a self,
        failed: FailedMessage<'a>,
        tx: &'a mut Tx<Db>,
    ) -> BoxFuture<'a, Result<(), HandlerError>>;
}

/// An `async fn` for one lifetime. `AsyncFn` cannot require that the future is `Send`.
pub trait DeadLetterFn<'a, Db: Database> {
    fn boxed(
        &self,
        failed: FailedMessage<'a>,
        tx: &'a mut Tx<Db>,
    ) -> BoxFuture<'a, Result<(), HandlerError>>;
}

impl<'a, Db: Database, F, Running, E> DeadLetterFn<'a, Db> for F
where
    F: Fn(FailedMessage<'a>, &'a mut Tx<Db>) -> Running,
    Running: Future<Output = Result<(), E>> + Send + 'a,
    E: IntoHandlerError,
{
    fn boxed(
        &self,
        failed: FailedMessage<'a>,
        tx: &'a mut Tx<Db>,
    ) -> BoxFuture<'a, Result<(), HandlerError>> {
        Box::pin(self(failed, tx).err_into())
    }
}

#[diagnostic::do_not_recommend]
impl<Db: Database, F> DeadLetterHook<Db> for F
where
    F: for<'a> DeadLetterFn<'a, Db> + Send + Sync + 'static,
{
    fn call<'a>(
        &'a self,
        failed: FailedMessage<'a>,
        tx: &'a mut Tx<Db>,
    ) -> BoxFuture<'a, Result<(), HandlerError>> {
        self.boxed(failed, tx)
    }
}

/// A message that is being dead-lettered. See [`DeadLetterHook`] for an example.
#[derive(Debug, Clone, Copy)]
pub struct FailedMessage<'a> {
    incoming: Incoming<'a>,
    error: &'a str,
    is_rejected: bool,
}

impl<'a> FailedMessage<'a> {
    /// Creates a failed message, for example to call a hook in a unit test.
    #[must_use]
    pub const fn new(incoming: Incoming<'a>, error: &'a str, is_rejected: bool) -> Self {
        Self {
            incoming,
            error,
            is_rejected,
        }
    }

    /// Decodes the message, like a handler's first parameter.
    ///
    /// # Errors
    ///
    /// Returns an error if the payload is not a valid `M`.
    pub fn decode<M: Message>(&self) -> Result<M, DecodeError> {
        M::decode(&self.incoming)
    }

    /// Runs an extractor, such as [`MessageId`](crate::MessageId) or [`State`](crate::State).
    ///
    /// # Errors
    ///
    /// Returns the extractor's error. Unlike with a handler's parameters, `build()` cannot check that the state exists.
    pub fn extract<T: FromDelivery>(&self) -> Result<T, ExtractError> {
        T::from_delivery(&self.incoming)
    }

    /// Returns the text of the error, as the dead letter stores it.
    #[must_use]
    pub const fn error(&self) -> &'a str {
        self.error
    }

    /// Returns `true` if the message was rejected, and `false` if it ran out of attempts.
    #[must_use]
    pub const fn is_rejected(&self) -> bool {
        self.is_rejected
    }
}

/// The middleware and the dead-letter hook of one handler, as returned by
/// [`Handler::hooks`](crate::__internal::Handler::hooks).
///
/// # Examples
///
/// ```
/// let hooks = inbox_core::__internal::Hooks::<sqlx::Postgres>::default();
/// assert!(hooks.middleware.is_empty() && hooks.dead_letter.is_none());
/// ```
#[non_exhaustive]
pub struct Hooks<Db: Database> {
    /// The middleware, outermost first.
    pub middleware: Vec<Arc<dyn Middleware<Db>>>,
    /// The dead-letter hook, if there is one.
    pub dead_letter: Option<Arc<dyn DeadLetterHook<Db>>>,
}

impl<Db: Database> Default for Hooks<Db> {
    fn default() -> Self {
        Self {
            middleware: Vec::new(),
            dead_letter: None,
        }
    }
}

impl<Db: Database> Clone for Hooks<Db> {
    fn clone(&self) -> Self {
        Self {
            middleware: self.middleware.clone(),
            dead_letter: self.dead_letter.clone(),
        }
    }
}

impl<Db: Database> fmt::Debug for Hooks<Db> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Hooks")
            .field("middleware", &self.middleware.len())
            .field("dead_letter", &self.dead_letter.is_some())
            .finish()
    }
}
