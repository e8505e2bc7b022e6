//! The messages, the handlers and the inbox that all cases use.

use std::slice;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use inbox_runtime::__internal::{
    BatchLimits, CallError, Handler, HandlerFuture, HandlerSpec, Hooks,
};
use inbox_runtime::adapter::Source;
use inbox_runtime::config::RetryPolicy;
use inbox_runtime::extract::{DecodeError, Incoming, Requirements};
use inbox_runtime::monitor::{Monitor, ShutdownReport};
use inbox_runtime::testing::TimeLimit;
use inbox_runtime::{BoxError, Envelope, HandlerError, Inbox, InboxBuilder, SourceConfig, Tx};
use sqlx::{Sqlite, SqlitePool};
use tokio::sync::{Semaphore, oneshot};
use tokio::task::JoinHandle;

const ATTEMPTS: u32 = 4;

/// Longer than any restart of a broker, so that no message is parked for the length of its delay.
const MAX_IN_MEMORY: Duration = Duration::from_secs(5 * 60);

/// Records the handler's calls and releases slow messages. A message's id selects the behavior: see [`Bill`].
#[derive(Debug, Clone)]
pub(crate) struct Probe(Arc<State>);

#[derive(Debug)]
struct State {
    /// The message id and the attempt of each call.
    entered: Mutex<Vec<(String, u32)>>,
    permits: Semaphore,
}

impl Probe {
    pub(crate) fn new() -> Self {
        Self(Arc::new(State {
            entered: Mutex::default(),
            permits: Semaphore::new(0),
        }))
    }

    fn calls(&self) -> MutexGuard<'_, Vec<(String, u32)>> {
        let entered = self.0.entered.lock();
        entered.unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn enter(&self, incoming: &Incoming<'_>) {
        let id = incoming.id().as_str().to_owned();
        self.calls().push((id, incoming.attempt()));
    }

    /// Returns how many times the `billing` handler was called with the message.
    pub(crate) fn entered(&self, id: &str) -> usize {
        self.calls().iter().filter(|(of, _)| of == id).count()
    }

    pub(crate) fn last_attempt(&self, id: &str) -> Option<u32> {
        self.calls().iter().rfind(|(of, _)| of == id).map(|it| it.1)
    }

    /// Waits until [`pass`](Self::pass) lets this message finish.
    pub(crate) async fn wait(&self) -> Result<(), CallError> {
        self.0.permits.acquire().await.map_err(failed)?.forget();
        Ok(())
    }

    /// Lets this number of slow messages finish.
    pub(crate) fn pass(&self, messages: usize) {
        self.0.permits.add_permits(messages);
    }
}

/// An order of 100 for acc-1.
pub(crate) fn order(id: impl Into<String>) -> Envelope {
    Envelope::new(r#"{"account":"acc-1","amount":100}"#)
        .id(id)
        .message_type("OrderPlaced")
}

/// The ids `PREFIX-0`, `PREFIX-1` and so on.
pub(crate) fn numbered(prefix: &str, count: usize) -> Vec<String> {
    (0..count).map(|n| format!("{prefix}-{n}")).collect()
}

pub(crate) fn orders<I: Into<String>>(ids: impl IntoIterator<Item = I>) -> Vec<Envelope> {
    ids.into_iter().map(order).collect()
}

/// Inserts one row and adds the amount to the account. Then a `slow-..` message waits for the probe, a `later-..`
/// message fails on its first attempt, and a `poison-..` message always fails.
#[derive(Debug)]
struct Bill(Probe);

impl Handler for Bill {
    type Db = Sqlite;

    fn spec(&self) -> HandlerSpec {
        HandlerSpec::new("billing", "conformance::bill")
            .max_attempts(ATTEMPTS)
            // A broker can take half a minute to stop, and slow messages outlive that.
            .timeout(Duration::from_secs(180))
    }

    fn requirements(&self, _needs: &mut Requirements) {}

    fn hooks(&self) -> Hooks<Self::Db> {
        Hooks::default()
    }

    fn call<'a>(
        &'a self,
        incoming: &'a [Incoming<'_>],
        tx: &'a mut Tx<Sqlite>,
    ) -> HandlerFuture<'a> {
        Box::pin(async move {
            for one in incoming {
                let id = one.id().as_str();
                self.0.enter(one);
                bill("billing", slice::from_ref(one), tx).await?;
                let failure = match id.split('-').next() {
                    Some("slow") => {
                        self.0.wait().await?;
                        None
                    }
                    Some("poison") => Some("it never works"),
                    Some("later") if one.attempt() == 1 => Some("not yet"),
                    _ => None,
                };
                if let Some(failure) = failure {
                    return Err(failed(failure));
                }
            }
            Ok(())
        })
    }
}

/// A second consumer of the same messages. A `torn-..` message fails on its first attempt.
#[derive(Debug)]
struct Notify;

impl Handler for Notify {
    type Db = Sqlite;

    fn spec(&self) -> HandlerSpec {
        HandlerSpec::new("notifications", "conformance::notify").max_attempts(ATTEMPTS)
    }

    fn requirements(&self, _needs: &mut Requirements) {}

    fn hooks(&self) -> Hooks<Self::Db> {
        Hooks::default()
    }

    fn call<'a>(
        &'a self,
        incoming: &'a [Incoming<'_>],
        tx: &'a mut Tx<Sqlite>,
    ) -> HandlerFuture<'a> {
        Box::pin(async move {
            for one in incoming {
                bill("notifications", slice::from_ref(one), tx).await?;
                if one.id().as_str().starts_with("torn") && one.attempt() == 1 {
                    return Err(failed("not yet"));
                }
            }
            Ok(())
        })
    }
}

/// Bills a whole batch in two statements, so that a case with many messages loads the broker and not the ledger.
#[derive(Debug)]
pub(crate) struct BillBatch;

impl Handler for BillBatch {
    type Db = Sqlite;

    fn spec(&self) -> HandlerSpec {
        let limits = BatchLimits::new(64).linger(Duration::from_millis(20));
        HandlerSpec::new("billing", "conformance::bill_batch").batch(limits)
    }

    fn requirements(&self, _needs: &mut Requirements) {}

    fn hooks(&self) -> Hooks<Self::Db> {
        Hooks::default()
    }

    fn call<'a>(
        &'a self,
        incoming: &'a [Incoming<'_>],
        tx: &'a mut Tx<Sqlite>,
    ) -> HandlerFuture<'a> {
        Box::pin(bill("billing", incoming, tx))
    }
}

pub(crate) fn failed(error: impl Into<BoxError> + 'static) -> CallError {
    CallError::Handler(HandlerError::new(error))
}

fn amount(incoming: &Incoming<'_>) -> Result<i64, DecodeError> {
    let body: serde_json::Value =
        serde_json::from_slice(&incoming.body()?).map_err(DecodeError::new)?;
    body["amount"]
        .as_i64()
        .ok_or_else(|| DecodeError::new("no amount"))
}

pub(crate) async fn bill(
    consumer: &str,
    incoming: &[Incoming<'_>],
    tx: &mut Tx<Sqlite>,
) -> Result<(), CallError> {
    let mut orders = Vec::new();
    for one in incoming {
        orders.push((one.id().as_str(), amount(one).map_err(CallError::Decode)?));
    }
    let rows = "INSERT INTO ledger (consumer, process, message_id, amount) \
                SELECT ?, ?, value ->> 0, value ->> 1 FROM json_each(?)";
    sqlx::query(rows)
        .bind(consumer)
        .bind(i64::from(std::process::id()))
        .bind(serde_json::to_string(&orders).map_err(failed)?)
        .execute(&mut *tx)
        .await
        .map_err(failed)?;
    sqlx::query("UPDATE accounts SET balance = balance + ?")
        .bind(orders.iter().map(|(_, amount)| amount).sum::<i64>())
        .execute(&mut *tx)
        .await
        .map_err(failed)?;
    Ok(())
}

/// Without a scope, handlers see ids exactly as published, even if the peer is a sender.
pub(crate) fn without_handlers(pool: &SqlitePool, source: impl Source) -> InboxBuilder<Sqlite> {
    let source = SourceConfig::new(source)
        .without_id_scope()
        .redelivery_window(Duration::from_hours(1));
    Inbox::builder(pool.clone()).source("orders", source)
}

/// Builds a case's inbox, with the consumer `billing` and a small prefetch.
pub(crate) fn inbox(pool: &SqlitePool, source: impl Source, probe: &Probe) -> InboxBuilder<Sqlite> {
    without_handlers(pool, source)
        .register(Bill(probe.clone()))
        .prefetch(2)
        .retry(
            RetryPolicy::default()
                .max_delay_in_memory(MAX_IN_MEMORY)
                .first_delay(Duration::from_millis(100))
                .max_delay(Duration::from_millis(400)),
        )
}

pub(crate) fn with_notifications(inbox: InboxBuilder<Sqlite>) -> InboxBuilder<Sqlite> {
    inbox.register(Notify)
}

/// An inbox that runs until it is stopped.
#[derive(Debug)]
pub(crate) struct Running {
    stop: oneshot::Sender<()>,
    pub(crate) monitor: Monitor,
    task: JoinHandle<ShutdownReport>,
}

impl Running {
    pub(crate) async fn start(inbox: InboxBuilder<Sqlite>) -> Result<Self, BoxError> {
        let inbox = inbox.build().await?;
        let monitor = inbox.monitor();
        let (stop, stopped) = oneshot::channel::<()>();
        let task = tokio::spawn(inbox.run_until(async {
            let _ = stopped.await;
        }));
        Ok(Self {
            stop,
            monitor,
            task,
        })
    }

    pub(crate) async fn stop(self, timeout: Duration) -> Result<ShutdownReport, BoxError> {
        drop(self.stop);
        match TimeLimit::new(timeout).wait_for(self.task).await {
            Some(stopped) => Ok(stopped?),
            None => Err(format!("the inbox did not stop within {timeout:?}").into()),
        }
    }
}
