//! Middleware: code that runs around a handler, inside its transaction.
//!
//! Middleware can only succeed by returning the `Handled` that the handler's success creates, so it cannot commit a
//! claim without its effect.

use std::fmt;
use std::ops::DerefMut;
use std::sync::Arc;

use futures_core::future::BoxFuture;
use futures_util::TryFutureExt as _;

use super::batch::FromBatch;
use super::incoming::Incoming;
use super::outcome::{CallError, IntoHandlerError};
use crate::database::Database;
use crate::error::HandlerError;
use crate::tx::Tx;

const MIXED: &str = "the messages of the batch differ in a value that its middleware needs";

/// Code that runs around a handler, after the claim and before the fence.
///
/// Write it as an `async fn` that takes a [`HandlerCall`]. Only [`HandlerCall::run`] creates the value that it must
/// return, so middleware can neither skip the handler nor hide its error. The middleware's own errors, panics and time
/// count as the handler's.
///
/// It can return any error type that a handler can. With `anyhow::Result` or `eyre::Result`, end it with
/// `Ok(call.run().await?)`. Your own error type must keep the [`HandlerError`] of `run` as its `#[source]`, or the
/// inbox cannot see that the message was rejected, postponed or undecodable.
///
/// # Examples
///
/// ```
/// # use inbox_core::extract::Tenant;
/// # use inbox_core::middleware::{Handled, HandlerCall, Middleware};
/// # use inbox_core::*;
/// # use sqlx::Postgres;
/// async fn with_tenant(mut call: HandlerCall<'_, Postgres>) -> Result<Handled<'_, Postgres>, HandlerError> {
///     let tenant = call.extract::<Tenant>()?;
///     sqlx::query("SELECT set_config('app.tenant', $1, true)").bind(tenant.as_str()).execute(call.tx()).await?;
///     call.run().await
/// }
/// # let _: &dyn Middleware<Postgres> = &with_tenant;
/// ```
#[diagnostic::on_unimplemented(
    message = "this is not middleware for an inbox on `{Db}`",
    label = "not middleware",
    note = "write `async fn name(call: HandlerCall<'_, {Db}>) -> Result<Handled<'_, {Db}>, HandlerError>`",
    note = "it must return the result of `call.run().await`, and its future must be `Send`"
)]
pub trait Middleware<Db: Database>: Send + Sync + 'static {
    /// Runs the middleware.
    fn call<'a>(
        &'a self,
        call: HandlerCall<'a, Db>,
    ) -> BoxFuture<'a, Result<Handled<'a, Db>, HandlerError>>;
}

/// An `async fn` for one lifetime. `AsyncFn` cannot require that the future is `Send`.
pub trait MiddlewareFn<'a, Db: Database> {
    fn boxed(
        &self,
        call: HandlerCall<'a, Db>,
    ) -> BoxFuture<'a, Result<Handled<'a, Db>, HandlerError>>;
}

impl<'a, Db: Database, F, Running, E> MiddlewareFn<'a, Db> for F
where
    F: Fn(HandlerCall<'a, Db>) -> Running,
    Running: Future<Output = Result<Handled<'a, Db>, E>> + Send + 'a,
    E: IntoHandlerError,
{
    fn boxed(
        &self,
        call: HandlerCall<'a, Db>,
    ) -> BoxFuture<'a, Result<Handled<'a, Db>, HandlerError>> {
        Box::pin(self(call).err_into())
    }
}

#[diagnostic::do_not_recommend]
impl<Db: Database, F> Middleware<Db> for F
where
    F: for<'a> MiddlewareFn<'a, Db> + Send + Sync + 'static,
{
    fn call<'a>(
        &'a self,
        call: HandlerCall<'a, Db>,
    ) -> BoxFuture<'a, Result<Handled<'a, Db>, HandlerError>> {
        self.boxed(call)
    }
}

/// Exclusive access to the transaction. It is passed by value, because a handler with steps needs to own it.
pub type TxGuard<'a, Db> = Box<dyn DerefMut<Target = Tx<Db>> + Send + 'a>;

/// The result of the function that the middleware wraps.
type Returned<'a, Db> = Result<TxGuard<'a, Db>, CallError>;

/// A handler call that has not started yet, with its messages and its transaction. See [`Middleware`] for an example.
///
/// It has one message, unless the handler takes batches. Read values that apply to the whole transaction with
/// [`header`](Self::header) or [`common`](Self::common), which split a batch whose messages disagree.
pub struct HandlerCall<'a, Db: Database> {
    messages: &'a [Incoming<'a>],
    tx: TxGuard<'a, Db>,
    remaining: &'a [Arc<dyn Middleware<Db>>],
    function: Box<dyn FnOnce(TxGuard<'a, Db>) -> BoxFuture<'a, Returned<'a, Db>> + Send + 'a>,
    is_dead_letter_hook: bool,
    /// Keeps a fallback such as `call.header(..).unwrap_or(..)` from being applied to messages that have a value.
    is_mixed: bool,
}

impl<'a, Db: Database> HandlerCall<'a, Db> {
    /// Returns the transaction, which already contains the claim.
    pub fn tx(&mut self) -> &mut Tx<Db> {
        &mut self.tx
    }

    /// Returns the value that every message has for this header.
    ///
    /// # Errors
    ///
    /// Returns an error that [rejects](HandlerError::reject) the message if the header is missing, is not UTF-8 or has
    /// several different values. For a batch, also see [`common`](Self::common).
    pub fn header(&mut self, name: &str) -> Result<&'a str, HandlerError> {
        let value = self.common(|message| {
            let mut values = message.envelope().headers.get_all(name);
            let first = values.next().ok_or("is missing")?;
            if values.any(|other| other != first) {
                return Err("has several different values");
            }
            str::from_utf8(first).or(Err("is not UTF-8"))
        })?;
        value.map_err(|problem| HandlerError::reject(format!("the header `{name}` {problem}")))
    }

    /// Returns the value that `read` gives for every message.
    ///
    /// # Errors
    ///
    /// Returns an error if the messages of a batch give different values. The handler then does not run, even if you
    /// ignore the error. The batch is split in half until its parts agree, which costs no attempts.
    ///
    /// # Examples
    ///
    /// ```
    /// # use inbox_core::middleware::HandlerCall;
    /// # use inbox_core::*;
    /// # fn example(mut call: HandlerCall<'_, sqlx::Postgres>) -> Result<(), HandlerError> {
    /// let region = call.common(|message| message.envelope().text_at("/region"))?;
    /// # Ok(()) }
    /// ```
    pub fn common<T: PartialEq>(
        &mut self,
        read: impl FnMut(&'a Incoming<'a>) -> T,
    ) -> Result<T, HandlerError> {
        let mut values = self.messages.iter().map(read);
        let value = values
            .next()
            .filter(|first| values.all(|other| other == *first));
        self.is_mixed |= value.is_none();
        value.ok_or_else(|| MIXED.into())
    }

    /// Returns all the messages in arrival order, for example to write an audit row for each.
    pub fn messages(&self) -> impl ExactSizeIterator<Item = Incoming<'a>> + use<'a, Db> {
        self.messages.iter().copied()
    }

    /// Runs an extractor that applies to all messages, such as [`State`](crate::State) or
    /// [`Tenant`](crate::extract::Tenant).
    ///
    /// # Errors
    ///
    /// Returns the extractor's error. Unlike with a handler's parameters, `build()` cannot check that the state exists.
    ///
    /// # Examples
    ///
    /// ```
    /// # use inbox_core::middleware::HandlerCall;
    /// # use inbox_core::*;
    /// # #[derive(Clone)] struct Rates;
    /// # fn example(call: HandlerCall<'_, sqlx::Postgres>) -> Result<(), HandlerError> {
    /// let State(rates) = call.extract::<State<Rates>>()?;
    /// # Ok(()) }
    /// ```
    pub fn extract<T: FromBatch>(&self) -> Result<T, HandlerError> {
        Ok(T::from_batch(self.messages).map_err(CallError::from)?)
    }

    /// Returns `true` if this call runs the handler's [dead-letter hook](crate::handler::DeadLetterHook) instead of the
    /// handler.
    #[must_use]
    pub const fn is_dead_letter_hook(&self) -> bool {
        self.is_dead_letter_hook
    }

    /// Runs the remaining middleware, decodes the message and calls the handler.
    ///
    /// # Errors
    ///
    /// Returns the first error of any of these. The transaction will then be rolled back.
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped, the middleware can only return an error, which rolls the transaction back.
    pub async fn run(mut self) -> Result<Handled<'a, Db>, HandlerError> {
        if self.is_mixed {
            return Err(MIXED.into());
        }
        if let Some(next) = self.remaining.split_off_first() {
            return next.call(self).await;
        }
        match (self.function)(self.tx).await {
            Ok(tx) => Ok(Handled { tx }),
            Err(CallError::Handler(error)) => Err(error),
            // The runtime finds it again in the source chain.
            Err(other) => Err(other.into()),
        }
    }
}

impl<Db: Database> fmt::Debug for HandlerCall<'_, Db> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("HandlerCall")
            .field("messages", &self.messages)
            .finish_non_exhaustive()
    }
}

/// The proof that a handler has succeeded, returned by [`HandlerCall::run`]. Its transaction is still open.
///
/// # Examples
///
/// ```
/// # use inbox_core::middleware::{Handled, HandlerCall};
/// # use inbox_core::*;
/// # use sqlx::Postgres;
/// async fn check_balance(call: HandlerCall<'_, Postgres>) -> Result<Handled<'_, Postgres>, HandlerError> {
///     let mut handled = call.run().await?;
///     sqlx::query("SELECT assert_balanced()").execute(handled.tx()).await?;
///     Ok(handled)
/// }
/// ```
#[must_use = "the middleware must return this"]
pub struct Handled<'a, Db: Database> {
    tx: TxGuard<'a, Db>,
}

impl<Db: Database> Handled<'_, Db> {
    /// Returns the transaction, which contains the handler's changes.
    pub fn tx(&mut self) -> &mut Tx<Db> {
        &mut self.tx
    }
}

impl<Db: Database> fmt::Debug for Handled<'_, Db> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Handled").finish_non_exhaustive()
    }
}

/// Runs `function` inside the middleware, of which the first is the outermost.
pub fn with_middleware<'a, Db: Database, Running>(
    middleware: &'a [Arc<dyn Middleware<Db>>],
    messages: &'a [Incoming<'a>],
    is_dead_letter_hook: bool,
    tx: TxGuard<'a, Db>,
    function: impl FnOnce(TxGuard<'a, Db>) -> Running + Send + 'a,
) -> BoxFuture<'a, Result<(), CallError>>
where
    Running: Future<Output = Returned<'a, Db>> + Send + 'a,
{
    let call = HandlerCall {
        messages,
        tx,
        remaining: middleware,
        function: Box::new(|tx| Box::pin(function(tx))),
        is_dead_letter_hook,
        is_mixed: false,
    };
    Box::pin(async { call.run().await.map(drop).map_err(CallError::Handler) })
}
