//! A handler that calls outside services first, and gets its transaction afterwards.
//!
//! [`Steps`] only asks. The worker that runs the handler reads and writes the answers, and decides whether it goes on.

use std::collections::BTreeSet;
use std::fmt;
use std::future::pending;
use std::ops::{Deref, DerefMut};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::sync::{mpsc, oneshot};

use super::extract::IdempotencyKey;
use super::signature::signature;
use crate::database::Database;
use crate::message::{MessageId, without_values};
use crate::tx::Tx;

/// A signature is cut to this length so that it fits its column.
const MAX_SIGNATURE_BYTES: usize = 4000;

/// Calls to outside services whose answers are remembered. A handler takes it in place of its transaction.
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
///
/// No transaction is open before [`begin`](Self::begin). Each attempt runs the handler from its first line, and a step
/// that has an answer returns it without calling. A duplicate of a processed message runs nothing.
pub struct Steps<Db: Database> {
    key: IdempotencyKey,
    /// Those that run, or have answered, in this attempt.
    names: Mutex<BTreeSet<String>>,
    link: Link<Db>,
}

enum Link<Db: Database> {
    Worker(mpsc::UnboundedSender<StepRequest<Db>>),
    Test(Arc<tokio::sync::Mutex<Tx<Db>>>),
}

/// What a step has answered.
#[derive(Clone, PartialEq, Eq)]
pub struct StepResult {
    /// What was called, and the type of its answer.
    pub signature: String,
    /// The answer as JSON.
    pub json: Vec<u8>,
}

/// Without the answer, which may be personal data.
impl fmt::Debug for StepResult {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("StepAnswer").field(&self.signature).finish()
    }
}

/// What [`Steps`] asks of its worker. One that drops a request drops the handler too.
#[derive(Debug)]
pub enum StepRequest<Db: Database> {
    /// The answer of the step with this name, or `None` for leave to call.
    Start(String, oneshot::Sender<Option<StepResult>>),
    /// Stores this answer of the step, and says which one counts.
    Store(String, StepResult, oneshot::Sender<StepResult>),
    /// The handler cannot go on without guessing.
    Fail(String),
    /// The transaction, with the claim in it.
    Begin(oneshot::Sender<StepsTx<Db>>),
}

impl<Db: Database> Steps<Db> {
    /// Returns the remembered answer of this step, or else calls and remembers what that answers.
    ///
    /// `call` gets the step's [idempotency key](IdempotencyKey::step), to be sent to the service. **A call whose answer
    /// was not stored is repeated under the same key**: after an error, a time-out or a crash. Only the service can make
    /// that harmless. While one copy of a message runs a step, others wait.
    ///
    /// `name` has 1 to 255 bytes, and stands for one call of the handler for good: another name is another key. The
    /// answer is stored as JSON for the retention, in a commit of its own. Steps may run side by side (`tokio::join!`).
    ///
    /// The attempt fails without returning here if the name is used twice, or if the remembered answer is that of another
    /// function or of another type. Both are known by their names, without their modules.
    ///
    /// # Errors
    ///
    /// That of `call`. It is not remembered, so the next attempt calls again.
    pub async fn run<T, E, Call>(
        &self,
        name: &str,
        call: impl FnOnce(String) -> Call,
    ) -> Result<T, E>
    where
        T: Serialize + DeserializeOwned,
        Call: Future<Output = Result<T, E>>,
    {
        self.step(name, signature::<Call, T>(), call).await
    }

    /// Like [`run`](Self::run), and an error is remembered too: the step never calls again.
    ///
    /// For a service that may refuse for good, and may also be away, return `Ok(Err(refusal))` from [`run`](Self::run).
    ///
    /// # Errors
    ///
    /// That of the first call.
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
        self.step(name, signature::<Call, Result<T, E>>(), call)
            .await?
    }

    /// Ends the steps and begins the transaction, with the claim of the message in it.
    ///
    /// It is committed when the handler returns `Ok`. If a copy of the message was processed meanwhile, or the database
    /// is away, the handler ends here; in the second case the next attempt finds the answers.
    pub async fn begin(self) -> StepsTx<Db> {
        match self.link {
            Link::Worker(worker) => ask(&worker, StepRequest::Begin).await,
            Link::Test(tx) => lend_tx(tx.lock_owned().await),
        }
    }

    /// Steps for calling a handler in a unit test: each makes its call. The future gives `tx` back after the handler.
    ///
    /// ```no_run
    /// # use inbox_core::{Steps, Tx};
    /// # async fn charge(_: (), _: Steps<sqlx::Postgres>) {}
    /// # async fn example(pool: sqlx::PgPool, order: ()) -> Result<(), sqlx::Error> {
    /// let (steps, afterwards) = Steps::for_test(Tx::begin(&pool).await?);
    /// charge(order, steps).await;
    /// let mut tx = afterwards.await;
    /// let charges: i64 = sqlx::query_scalar("SELECT count(*) FROM charges").fetch_one(&mut *tx).await?;
    /// # Ok(()) }
    /// ```
    pub fn for_test(tx: Tx<Db>) -> (Self, impl Future<Output = StepsTx<Db>>) {
        let tx = Arc::new(tokio::sync::Mutex::new(tx));
        let steps = Self::new(
            IdempotencyKey::new("test", "test"),
            Link::Test(Arc::clone(&tx)),
        );
        (steps, async { lend_tx(tx.lock_owned().await) })
    }

    fn new(key: IdempotencyKey, link: Link<Db>) -> Self {
        let names = Mutex::default();
        Self { key, names, link }
    }

    async fn step<T, E, Call>(
        &self,
        name: &str,
        mut signature: String,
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
            return fail("needs a name of 1 to 255 bytes, not blank and without U+0000".to_owned())
                .await;
        }
        let Some(guard) = NameGuard::new(&self.names, name) else {
            return fail(
                "is run twice; give each call a name of its own, in a loop with its item"
                    .to_owned(),
            )
            .await;
        };
        signature.truncate(signature.floor_char_boundary(MAX_SIGNATURE_BYTES));
        let result = match ask(worker, |reply| StepRequest::Start(name.to_owned(), reply)).await {
            Some(stored) => stored,
            None => {
                let json = serde_json::to_vec(&call(self.key.step(name)).await?);
                let json = match json {
                    Ok(json) => json,
                    Err(error) => {
                        return fail(format!(
                            "has an answer that cannot be stored as JSON: {error}"
                        ))
                        .await;
                    }
                };
                let result = StepResult {
                    signature: signature.clone(),
                    json,
                };
                ask(worker, |reply| {
                    StepRequest::Store(name.to_owned(), result, reply)
                })
                .await
            }
        };
        guard.keep();
        // The first attempt too gets what was stored, so that all attempts see the same.
        let problem = match serde_json::from_slice(&result.json) {
            Ok(_) if result.signature != signature => {
                format!("was `{}`, and is now `{signature}`", result.signature)
            }
            Ok(result) => return Ok(result),
            Err(error) => format!(
                "has an answer of `{}` that `{signature}` cannot read: {}",
                result.signature,
                without_values(&error)
            ),
        };
        fail(format!(
            "{problem}; change the program back, or delete its row in the table of steps to repeat the call under the same key"
        ))
        .await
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

/// Never returns if the worker gives no reply.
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

/// The name of a step that runs. It is free again if the step fails or is dropped, so that a handler may retry by itself.
struct NameGuard<'s> {
    names: &'s Mutex<BTreeSet<String>>,
    name: &'s str,
}

impl<'s> NameGuard<'s> {
    fn new(names: &'s Mutex<BTreeSet<String>>, name: &'s str) -> Option<Self> {
        lock(names)
            .insert(name.to_owned())
            .then(|| Self { names, name })
    }

    const fn keep(self) {
        std::mem::forget(self);
    }
}

impl Drop for NameGuard<'_> {
    fn drop(&mut self) {
        lock(self.names).remove(self.name);
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

impl<Db: Database> fmt::Debug for Steps<Db> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Steps")
            .field("key", &self.key)
            .finish_non_exhaustive()
    }
}

/// The transaction of a handler with [`Steps`]. Dereferences to [`Tx`], so `&mut *tx` is an executor.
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
