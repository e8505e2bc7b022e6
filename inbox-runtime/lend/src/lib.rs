//! Lends an inbox handler's transaction to diesel, diesel-async, postgres, tokio-postgres, SeaORM 1 or an older sqlx.
//!
//! [`lend`] gives your code a PostgreSQL URL. The statements of every connection to that URL run in the handler's
//! transaction, so existing repositories take effect exactly once. Nothing that they commit is visible or final until
//! the handler returns.
//!
#![doc = include_str!("../docs/other-drivers.md")]

// A request passes through these modules from top to bottom:
//
// - `socket` accepts connections, and reads and writes the protocol's messages.
// - `connection` keeps the protocol's state, and answers whatever does not need the transaction.
// - `command` recognizes the few statements that must not reach the server as they are.
// - `loan` lets the connections take turns, and runs their transactions in a `savepoint`.
// - `defaults` gives each driver the time zone and the date style of a direct connection.
// - `prepare` and `forward` run a statement through the handler's `Tx`, and pass its rows on.
// - `failure` reports errors to the driver, and chooses the one that `lend` returns.

#[cfg(not(unix))]
compile_error!(
    "inbox-lend needs Unix sockets, whose file permissions keep other users out of the transaction"
);

mod command;
mod connection;
mod defaults;
mod failure;
mod forward;
mod loan;
mod local;
mod prepare;
mod savepoint;
mod socket;

use inbox_core::{HandlerError, Tx};
use sqlx::Postgres;

use crate::loan::Loan;
use crate::socket::Listener;

/// Calls `work` with a database URL whose connections run their statements in `tx`.
///
/// Open a connection or a pool inside `work`, and drop it before `work` returns. The URL is valid for this call only.
/// If `work` returns `Ok`, this waits until all connections have closed, so a spawned task that holds one can finish.
/// Statements run one at a time, with the role and the settings of the inbox's pool. They have the time zone and the
/// date style that the driver would get on its own connection, unless the pool or the handler has changed those.
///
/// The connections are served by the task that calls this function, so `work` must not block. Call a synchronous driver
/// with `spawn_blocking`. Otherwise it waits forever, and not even the handler's timeout ends that.
///
/// The driver's `BEGIN` creates a savepoint. Its `COMMIT` releases that savepoint, and the changes become durable when
/// the inbox commits. **A transaction that the driver does not commit is rolled back,** as on any connection. While one
/// connection has a transaction open, the others wait.
///
/// Outside such a transaction, a failed statement aborts `tx`, so `work` must return its error.
///
/// The driver gets no notices, and no sizes or modifiers of types. Its requests to cancel a statement are ignored.
///
/// The URL leads to a Unix socket in a new folder, which only this user can enter. The folder is in the first of
/// `TMPDIR`, `/dev/shm` and `/tmp` that works. It is removed when the loan ends, unless the process is killed.
///
/// # Errors
///
/// `work` returns `Result<T, HandlerError>`, so end it with `Ok(result?)` to convert a repository's own error.
///
/// Returns the error of `work`. If an error from the server caused it, the inbox treats it like that error from sqlx,
/// so a conflict or an outage costs no attempt. Delays, rejections and your classifiers apply as usual.
///
/// Even if `work` returns `Ok`, this returns an error in these cases:
///
/// - A statement failed outside the driver's transactions.
/// - The driver used `COPY`, `LISTEN`, a portal, values in text format, a multirange, two-phase commit or `AND CHAIN`.
/// - It connected with options, a user or a database of its own.
/// - It would have changed the session, with `SET` instead of `SET LOCAL`, `set_config(.., false)`, `RESET ALL`, a
///   session's advisory lock, or a temporary table without `ON COMMIT DROP` or with `IF NOT EXISTS`.
/// - It asked for a higher isolation level than the handler has.
/// - A connection waited for five seconds while another was idle in a transaction.
/// - A connection was still open five seconds after `work` returned.
/// - The server reported a deadlock or a serialization failure, which only a new transaction can resolve.
/// - The socket could not be created. This counts as an outage.
///
/// If the driver keeps reconnecting although the loan has failed, `work` is dropped.
///
/// An error does not undo the earlier statements of `work`. Return it from the handler, or lend a
/// [savepoint](Tx::savepoint) and roll that back.
///
/// # Cancel safety
///
/// If the future is dropped, the connections are closed, and a transaction that the driver has open is rolled back.
/// Other statements keep their effect on `tx`, which also keeps the driver's time zone and date style until it ends. If
/// the drop interrupts a statement that then fails, or the driver's `COMMIT` or `ROLLBACK`, the inbox rolls `tx` back
/// and counts a failed attempt.
///
/// # Examples
///
/// ```
/// use inbox_core::{HandlerError, Tx, inbox_handler};
/// use inbox_lend::lend;
/// use sqlx::Postgres;
/// # use sqlx as sqlx08;
/// # #[derive(serde::Deserialize)] struct Order { cents: i64 }
/// # mod repository {
/// #     pub(super) async fn charge(_: &sqlx::PgPool, _: i64) -> sqlx::Result<()> { Ok(()) }
/// # }
///
/// #[inbox_handler(consumer = "billing")]
/// async fn charge(order: Order, tx: &mut Tx<Postgres>) -> Result<(), HandlerError> {
///     lend(tx, async move |url| {
///         let pool = sqlx08::PgPool::connect(&url).await?;
///         Ok(repository::charge(&pool, order.cents).await?)
///     })
///     .await
/// }
/// ```
pub async fn lend<T, Work>(
    tx: &mut Tx<Postgres>,
    work: impl FnOnce(String) -> Work,
) -> Result<T, HandlerError>
where
    Work: Future<Output: LoanResult<T>>,
{
    let listener = Listener::bind().map_err(failure::outage)?;
    let (url, loan) = (listener.url(), Loan::new(tx));
    let working = async {
        let result = work(url).await.into_result();
        loan.end(result.is_ok());
        Ok(result)
    };
    // Nothing is spawned, so nothing can use the transaction once this future is gone.
    let ended = tokio::try_join!(working, loan.serve(listener));
    loan.restore_settings().await;
    let (result, ()) = ended?;
    match result {
        Ok(value) => loan.failure().map_or(Ok(value), Err),
        Err(error) => Err(loan.explain(error).await),
    }
}

/// Stands for `Result<T, HandlerError>`, so that any other type gives a helpful compile error.
// With an implementation for other errors, the compiler could not infer the type of a closure that ends with `Ok(..)`.
// A closure that ends with diesel's `QueryResult` could not use `?` to connect either.
#[doc(hidden)]
#[diagnostic::on_unimplemented(
    message = "the closure of `lend` must return `Result<_, HandlerError>`, not `{Self}`",
    label = "end the closure with `Ok(result?)`, as in `Ok(repository::save(&mut conn).await?)`"
)]
pub trait LoanResult<T> {
    /// Returns `self`.
    fn into_result(self) -> Result<T, HandlerError>;
}

#[diagnostic::do_not_recommend]
impl<T> LoanResult<T> for Result<T, HandlerError> {
    fn into_result(self) -> Self {
        self
    }
}
