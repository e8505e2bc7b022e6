//! Handlers that call external services before they begin their transaction.
//!
//! [`Steps`] only sends requests. The worker that runs the handler reads and writes the results, and decides whether
//! the handler continues.

use std::any::type_name;
use std::collections::BTreeSet;
use std::fmt;
use std::future::pending;
use std::ops::{Deref, DerefMut};
use std::sync::Arc;
use std::time::Instant;

use parking_lot::Mutex;
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::sync::{mpsc, oneshot};
use tokio::time::sleep_until;

use super::extract::IdempotencyKey;
use crate::database::Database;
use crate::message::{MessageId, read_json};
use crate::tx::Tx;

/// A handle for calling external services and storing their results. A handler takes it instead of a transaction.
///
/// Call [`run`](Self::run) for each external call, and then [`begin`](Self::begin) to get the transaction. No
/// transaction is open before that.
///
/// Each attempt runs the handler from the start, but a step with a stored result returns that result instead of
/// repeating the call. The handler does not run for a duplicate of a processed message.
///
/// # Examples
///
/// ```no_run
/// # #[cfg(feature = "postgres")] mod example {
/// # use inbox_core::{HandlerError, State, Steps, inbox_handler};
/// # use sqlx::Postgres;
/// # #[derive(serde::Deserialize)] struct Order { cents: i64 }
/// # #[derive(serde::Serialize, serde::Deserialize)] struct Receipt { number: String }
/// # #[derive(Clone)] struct Card;
/// # impl Card { async fn charge(&self, _: String, _: i64) -> Result<Receipt, HandlerError> { Err("".into()) } }
/// #[inbox_handler(consumer = "billing")]
/// async fn charge(order: Order, steps: Steps<Postgres>, State(card): State<Card>) -> Result<(), HandlerError> {
///     let receipt: Receipt = steps.run("charge", |key| card.charge(key, order.cents)).await?;
///
///     let mut tx = steps.begin().await;
///     sqlx::query("INSERT INTO charges (receipt) VALUES ($1)").bind(&receipt.number).execute(&mut *tx).await?;
///     Ok(())
/// }
/// # }
/// ```
pub struct Steps<Db: Database> {
    key: IdempotencyKey,
    /// The steps that are running or have completed in this attempt.
    names: Mutex<BTreeSet<String>>,
    link: Link<Db>,
}

enum Link<Db: Database> {
    Worker(mpsc::UnboundedSender<StepRequest<Db>>),
    Test(Arc<tokio::sync::Mutex<Tx<Db>>>),
}

/// The stored result of a step.
#[derive(Clone, PartialEq, Eq)]
pub struct StepResult {
    /// The result, as JSON.
    pub json: Vec<u8>,
}

/// Omits the result, which may contain personal data.
impl fmt::Debug for StepResult {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("StepResult").finish_non_exhaustive()
    }
}

/// A request from [`Steps`] to its worker. A worker that drops a request must also drop the handler.
#[derive(Debug)]
pub enum StepRequest<Db: Database> {
    /// Asks whether the named step may make its call.
    Start(String, Option<StepLimit>, oneshot::Sender<StepStart>),
    /// Reports that a call under this limit has returned an error.
    CallFailed(StepLimit),
    /// Reports that the named step has failed or was dropped.
    Stop(String),
    /// Stores the result of a step. The reply is the result that the handler must use.
    Store(String, StepResult, oneshot::Sender<StepResult>),
    /// Fails the attempt with this error message.
    Fail(String),
    /// Asks for the transaction, which contains the claim.
    Begin(oneshot::Sender<StepsTx<Db>>),
}

/// The rate limit of a step.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct StepLimit {
    /// The name of the limit.
    pub name: String,
    /// The key that has its own permits, if there is one.
    pub key: Option<String>,
}

/// A worker's reply to [`StepRequest::Start`].
#[derive(Debug)]
pub enum StepStart {
    /// The step has this result, and makes no call.
    Stored(StepResult),
    /// The step makes its call immediately.
    Call,
    /// The step has a permit of its rate limit, and starts its call between these times. If it is late, it asks again.
    CallBetween(Instant, Instant),
    /// The step has no permit yet, and asks again at this time.
    AskAgainAt(Instant),
}

impl<Db: Database> Steps<Db> {
    /// Returns the stored result of this step, or runs `call` and stores its result.
    ///
    /// `call` receives the step's [idempotency key](IdempotencyKey::step), which you should send to the service. **If
    /// the result was not stored, the next attempt repeats the call with the same key.** This happens after an error, a
    /// timeout or a crash, and only the service can make it harmless. While one copy of a message runs a step, other
    /// copies wait, unless its process freezes for longer than its lease. When that process wakes up, it can still run
    /// the steps that have no stored result, even if the message was dead-lettered or discarded in the meantime.
    ///
    /// `name` must have 1 to 255 bytes and be unique within the handler. Do not change it later, because that changes
    /// the key. The result is stored as JSON in a separate transaction, and kept for the retention period. Steps can
    /// run concurrently, for example with `tokio::join!`.
    ///
    /// The attempt fails, and this method does not return, if `name` is invalid or used twice, or if the stored result
    /// cannot be deserialized as `T`.
    ///
    /// # Errors
    ///
    /// Returns the error of `call`. Errors are not stored, so the next attempt repeats the call.
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped, the call may have reached the service without its result being stored. Running the
    /// step again then repeats the call with the same key.
    ///
    /// # Examples
    ///
    /// ```
    /// # use inbox_core::*;
    /// # async fn charge_card(_: String, _: i64) -> Result<String, HandlerError> { Ok(String::new()) }
    /// # async fn example(steps: Steps<sqlx::Postgres>) -> Result<(), HandlerError> {
    /// let receipt: String = steps.run("charge", |key| charge_card(key, 4200)).await?;
    /// # Ok(()) }
    /// ```
    pub async fn run<T, E, Call>(
        &self,
        name: &str,
        call: impl FnOnce(String) -> Call,
    ) -> Result<T, E>
    where
        T: Serialize + DeserializeOwned,
        Call: Future<Output = Result<T, E>>,
    {
        self.run_under(None, name, call).await
    }

    /// Runs a step, under a rate limit if there is one.
    pub(super) async fn run_under<T, E, Call>(
        &self,
        limit: Option<StepLimit>,
        name: &str,
        call: impl FnOnce(String) -> Call,
    ) -> Result<T, E>
    where
        T: Serialize + DeserializeOwned,
        Call: Future<Output = Result<T, E>>,
    {
        let Link::Worker(worker) = &self.link else {
            return call(self.key.step(name)).await;
        };
        let fail = |problem: String| {
            ask(worker, move |_| {
                StepRequest::Fail(format!("the step {name:?} {problem}"))
            })
        };
        if MessageId::new(name).is_err() {
            return fail(
                "needs a name of 1 to 255 bytes that is not blank and does not contain U+0000"
                    .to_owned(),
            )
            .await;
        }
        let Some(guard) = NameGuard::new(&self.names, worker, name) else {
            return fail(
                "is run twice; give each call a unique name, and in a loop include the item's id in it"
                    .to_owned(),
            )
            .await;
        };
        let result = match start(worker, name, limit.as_ref()).await {
            Some(stored) => stored,
            None => {
                let json =
                    serde_json::to_vec(&call(self.key.step(name)).await.inspect_err(|_| {
                        _ = limit.map(|limit| worker.send(StepRequest::CallFailed(limit)));
                    })?);
                let json = match json {
                    Ok(json) => json,
                    Err(error) => {
                        return fail(format!(
                            "has a result that cannot be stored as JSON: {error}"
                        ))
                        .await;
                    }
                };
                ask(worker, |reply| {
                    StepRequest::Store(name.to_owned(), StepResult { json }, reply)
                })
                .await
            }
        };
        guard.keep();
        if result.json.is_empty() {
            let problem = "has a result that an operator erased; discard the message, or delete the step's row in the \
                steps table to repeat the call with the same key";
            return fail(problem.to_owned()).await;
        }
        // Even the first attempt decodes the stored result, so that all attempts see the same value.
        match read_json(&result.json) {
            Ok(result) => Ok(result),
            Err(error) => {
                let problem = format!(
                    "has a stored result that cannot be read as `{}`: {error}; revert the code change, or delete the \
                     step's row in the steps table to repeat the call with the same key",
                    type_name::<T>(),
                );
                fail(problem).await
            }
        }
    }

    /// Runs a step like [`run`](Self::run), but also stores an error, so that a failed call is not repeated.
    ///
    /// If the service can fail both permanently and temporarily, use [`run`](Self::run) instead. Return `Ok(Err(..))`
    /// for a permanent failure, which is stored, and `Err(..)` for a temporary one.
    ///
    /// # Errors
    ///
    /// Returns the error of the first call, on this attempt and every later one.
    ///
    /// # Cancel safety
    ///
    /// See [`run`](Self::run).
    ///
    /// # Examples
    ///
    /// ```
    /// # use inbox_core::*;
    /// # async fn send_sms(_: String) -> Result<(), String> { Ok(()) }
    /// # async fn example(steps: Steps<sqlx::Postgres>) {
    /// if let Err(reason) = steps.run_caching_error("notify", |key| send_sms(key)).await {
    ///     println!("continuing without a notification: {reason}");
    /// }
    /// # }
    /// ```
    pub async fn run_caching_error<T, E, Call>(
        &self,
        name: &str,
        call: impl FnOnce(String) -> Call,
    ) -> Result<T, E>
    where
        T: Serialize + DeserializeOwned,
        E: Serialize + DeserializeOwned,
        Call: Future<Output = Result<T, E>>,
    {
        let call = |key| async { Ok(call(key).await) };
        self.run(name, call).await?
    }

    /// Ends the steps and begins the transaction, which contains the message's claim.
    ///
    /// The inbox commits the transaction when the handler returns `Ok`.
    ///
    /// If a copy of the message was processed or dead-lettered in the meantime, this method does not return and the
    /// handler is dropped. The same happens if the database is unavailable, and the next attempt then reuses the stored
    /// results.
    ///
    /// # Cancel safety
    ///
    /// This method consumes the steps. If the future is dropped, the handler cannot get its transaction in this
    /// attempt.
    ///
    /// # Examples
    ///
    /// ```
    /// # use inbox_core::*;
    /// # async fn example(steps: Steps<sqlx::Postgres>) -> Result<(), HandlerError> {
    /// let mut tx = steps.begin().await;
    /// sqlx::query("UPDATE orders SET paid = true WHERE id = 17").execute(&mut *tx).await?;
    /// # Ok(()) }
    /// ```
    pub async fn begin(self) -> StepsTx<Db> {
        match self.link {
            Link::Worker(worker) => ask(&worker, StepRequest::Begin).await,
            Link::Test(tx) => lend_tx(tx.lock_owned().await),
        }
    }

    /// Creates steps for calling a handler in a unit test. Every step makes its call immediately, and no result is
    /// stored.
    ///
    /// Await the returned future after the handler to get `tx` back.
    ///
    /// # Examples
    ///
    /// ```no_run
    /// # use inbox_core::{Steps, Tx};
    /// # async fn charge(_: (), _: Steps<sqlx::Postgres>) {}
    /// # async fn example(pool: sqlx::PgPool, order: ()) -> Result<(), sqlx::Error> {
    /// let (steps, afterwards) = Steps::for_test(Tx::for_test(&pool).await?);
    /// charge(order, steps).await;
    /// let mut tx = afterwards.await;
    /// let charges: i64 = sqlx::query_scalar("SELECT count(*) FROM charges").fetch_one(&mut *tx).await?;
    /// # Ok(()) }
    /// ```
    pub fn for_test(tx: Tx<Db>) -> (Self, impl Future<Output = StepsTx<Db>>) {
        let tx = Arc::new(tokio::sync::Mutex::new(tx));
        let steps = Self::new(
            IdempotencyKey::new("test", "test", "test"),
            Link::Test(Arc::clone(&tx)),
        );
        (steps, async { lend_tx(tx.lock_owned().await) })
    }

    fn new(key: IdempotencyKey, link: Link<Db>) -> Self {
        let names = Mutex::default();
        Self { key, names, link }
    }
}

/// Creates the [`Steps`] of one attempt, and the receiver for its requests.
#[must_use]
pub fn worker_steps<Db: Database>(
    key: IdempotencyKey,
) -> (Steps<Db>, mpsc::UnboundedReceiver<StepRequest<Db>>) {
    let (worker, requests) = mpsc::unbounded_channel();
    (Steps::new(key, Link::Worker(worker)), requests)
}

/// Lends the transaction behind `guard` to a handler, until the result is dropped.
pub fn lend_tx<Db: Database>(
    guard: impl DerefMut<Target = Tx<Db>> + Send + 'static,
) -> StepsTx<Db> {
    StepsTx(Box::new(guard))
}

/// Returns the step's stored result, or `None` as soon as it may make its call.
async fn start<Db: Database>(
    worker: &mpsc::UnboundedSender<StepRequest<Db>>,
    name: &str,
    limit: Option<&StepLimit>,
) -> Option<StepResult> {
    loop {
        let request = |reply| StepRequest::Start(name.to_owned(), limit.cloned(), reply);
        match ask(worker, request).await {
            StepStart::Stored(result) => return Some(result),
            StepStart::Call => return None,
            StepStart::CallBetween(start, end) => {
                // A timer would round the time up to the next millisecond.
                if start > Instant::now() {
                    sleep_until(start.into()).await;
                }
                if Instant::now() <= end {
                    return None;
                }
            }
            StepStart::AskAgainAt(time) => sleep_until(time.into()).await,
        }
    }
}

/// Never returns if the worker does not reply.
async fn ask<Db: Database, T>(
    worker: &mpsc::UnboundedSender<StepRequest<Db>>,
    request: impl FnOnce(oneshot::Sender<T>) -> StepRequest<Db>,
) -> T {
    let (reply, replied) = oneshot::channel();
    let _ = worker.send(request(reply));
    match replied.await {
        Ok(result) => result,
        Err(_) => pending().await,
    }
}

/// Reserves the name of a running step. It is released if the step fails or is dropped, so the handler can retry it.
struct NameGuard<'s, Db: Database> {
    names: &'s Mutex<BTreeSet<String>>,
    worker: &'s mpsc::UnboundedSender<StepRequest<Db>>,
    name: &'s str,
}

impl<'s, Db: Database> NameGuard<'s, Db> {
    fn new(
        names: &'s Mutex<BTreeSet<String>>,
        worker: &'s mpsc::UnboundedSender<StepRequest<Db>>,
        name: &'s str,
    ) -> Option<Self> {
        names.lock().insert(name.to_owned()).then(|| Self {
            names,
            worker,
            name,
        })
    }

    const fn keep(self) {
        std::mem::forget(self);
    }
}

impl<Db: Database> Drop for NameGuard<'_, Db> {
    fn drop(&mut self) {
        self.names.lock().remove(self.name);
        let _ = self.worker.send(StepRequest::Stop(self.name.to_owned()));
    }
}

impl<Db: Database> fmt::Debug for Steps<Db> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Steps")
            .field("key", &self.key)
            .finish_non_exhaustive()
    }
}

/// The transaction that [`Steps::begin`] returns. It dereferences to [`Tx`], so `&mut *tx` is an sqlx executor.
///
/// # Examples
///
/// ```
/// # #[cfg(feature = "postgres")]
/// # async fn example(steps: inbox_core::Steps<sqlx::Postgres>) -> sqlx::Result<()> {
/// let mut tx = steps.begin().await;
/// sqlx::query("INSERT INTO receipts (id) VALUES (1)").execute(&mut *tx).await?;
/// # Ok(()) }
/// ```
pub struct StepsTx<Db: Database>(Box<dyn DerefMut<Target = Tx<Db>> + Send>);

impl<Db: Database> Deref for StepsTx<Db> {
    type Target = Tx<Db>;

    fn deref(&self) -> &Tx<Db> {
        &self.0
    }
}

impl<Db: Database> DerefMut for StepsTx<Db> {
    fn deref_mut(&mut self) -> &mut Tx<Db> {
        &mut self.0
    }
}

impl<Db: Database> fmt::Debug for StepsTx<Db> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        Tx::fmt(self, f)
    }
}
