//! The `Inbox` type, which starts and stops all tasks.

use std::fmt;
use std::future::{Pending, pending};
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt as _;
use inbox_core::__private::ProcessOne;
use tokio::sync::mpsc::UnboundedReceiver;
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;

#[cfg(feature = "admin")]
use crate::admin::Admin;
use crate::context::Context;
use crate::db::{FailureText, InboxDatabase};
use crate::direct::{Outcome, ProcessError, ProcessRequest, Processor};
use crate::dispatch::{Dispatcher, Job, Taken, give_back, run_worker};
use crate::maintenance::{Purge, nodes};
use crate::observe::{Monitor, log_alerts};
use crate::outbox::Relay;
use crate::process::{Registered, run_turns};
use crate::registry::{ConsumerRecords, DatabaseRisks, broker_risks};
use crate::reports::Reporter;
use crate::routing::Route;
use crate::sources::BrokerReceiver;
use crate::stored::{Leaser, Poller, listen, run_store};
use crate::task::{spawn, timeout};

/// How long a shutdown waits for the code that follows commits.
const AFTER_COMMIT_WAIT: Duration = Duration::from_secs(5);

/// A service's message processor, which receives messages from sources and runs their handlers.
///
/// A handler may run more than once for a message, but its changes are committed only once.
///
/// Create one with [`Inbox::builder`]. Then either call [`run_until`](Self::run_until) to consume from its sources, or
/// pass it messages with [`process`](Self::process).
///
/// `run_until` takes the inbox by value, so first get any handles that you need while it runs:
/// [`monitor`](Self::monitor), [`admin`](Self::admin) or [`processor`](Self::processor).
///
/// # Examples
///
/// ```
/// # use inbox_runtime::config::BuildError;
/// # use inbox_runtime::{InboxBuilder, InboxDatabase, shutdown_signal};
/// # async fn example<Db: InboxDatabase>(builder: InboxBuilder<Db>) -> Result<(), BuildError> {
/// let inbox = builder.build().await?;
/// let monitor = inbox.monitor();
/// inbox.run_until(shutdown_signal()).await;
/// println!("processed {} messages", monitor.total().processed);
/// # Ok(()) }
/// ```
pub struct Inbox<Db: InboxDatabase> {
    pub(crate) cx: Arc<Context<Db>>,
    pub(crate) dispatcher: Arc<Dispatcher<Db>>,
    pub(crate) processor: Processor<Db>,
    pub(crate) receivers: Vec<BrokerReceiver<Db>>,
    pub(crate) handlers: Vec<Arc<Registered<Db>>>,
    pub(crate) arrivals: UnboundedReceiver<Taken<Job<Db>>>,
    pub(crate) poller: Option<Poller<Db>>,
    pub(crate) relay: Option<Relay>,
    pub(crate) purge: Option<Purge<Db>>,
    pub(crate) records: ConsumerRecords,
    pub(crate) risks: DatabaseRisks,
    pub(crate) reporter: Option<Reporter<Db>>,
}

/// The work that a shutdown left unfinished, as returned by [`Inbox::run_until`]. These messages are delivered again.
///
/// # Examples
///
/// ```
/// # use inbox_runtime::{Inbox, InboxDatabase, shutdown_signal};
/// # async fn example<Db: InboxDatabase>(inbox: Inbox<Db>) {
/// let report = inbox.run_until(shutdown_signal()).await;
/// println!("{} nacked, {} aborted", report.nacked, report.aborted);
/// # }
/// ```
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
#[non_exhaustive]
pub struct ShutdownReport {
    /// The number of deliveries that were returned to the broker (nacked).
    ///
    /// These had not started, were waiting for a retry, or shared a transaction with an aborted handler. A delivery
    /// that two consumers had not finished counts twice.
    pub nacked: usize,
    /// The number of handlers that were still running when the shutdown timeout expired, and were rolled back.
    pub aborted: usize,
}

impl<Db: InboxDatabase> Inbox<Db> {
    /// Returns a handle to this inbox's counters and health. It stays usable while the inbox runs.
    ///
    /// # Examples
    ///
    /// ```
    /// # fn example<Db: inbox_runtime::InboxDatabase>(inbox: inbox_runtime::Inbox<Db>) {
    /// let monitor = inbox.monitor();
    /// let readiness_probe = move || monitor.health().is_ready();
    /// # }
    /// ```
    #[must_use]
    pub fn monitor(&self) -> Monitor {
        self.cx.monitor.clone()
    }

    /// Returns an [`Admin`] for this inbox's tables. It stays usable while the inbox runs, and afterward.
    #[cfg(feature = "admin")]
    #[must_use]
    pub fn admin(&self) -> Admin<Db> {
        Admin::of(&self.cx)
    }

    /// Runs the handlers that match a message, unless it is a duplicate, and returns the outcome.
    ///
    /// Use this when your code receives and acknowledges the messages: in a consumer loop, a serverless function or an
    /// HTTP route. The inbox needs no broker. Acknowledge the message unless the outcome is [`Outcome::Retry`].
    ///
    /// Claims, attempts and dead letters work as they do for a broker, with these differences:
    ///
    /// - The message is never [parked](crate::guide::inbox_pattern#glossary). Until every consumer has finished, the
    ///   outcome is `Retry`, even when the database is unavailable. Consumers that have finished skip the message on
    ///   the next call.
    /// - The caller controls concurrency. Calls share the inbox's [connections](Self::builder), and the outcome is
    ///   `Retry` if none becomes free within the pool's `acquire_timeout`. On SQLite, calls take turns.
    /// - **Ordering keys have no effect.** To keep a key's order, make one call at a time for that key, and pass no
    ///   later message of it until the earlier one has returned something other than `Retry`.
    ///   [`too_early`](crate::HandlerError::too_early) also returns `Retry`, so the outcome does not tell you that
    ///   later messages may pass.
    /// - The [circuit breaker](crate::config::CircuitBreaker) does not apply. While a consumer is
    ///   [paused](Admin::pause), the outcome of its messages is `Retry`.
    /// - The purge, replays of dead letters and the relay need [`run_until`](Self::run_until) in some process, or the
    ///   [CLI](crate::guide::operating) for the purge. To call `process` while this inbox runs, use a
    ///   [`processor`](Self::processor). Once its shutdown has begun, no handler starts and the outcome is `Retry`.
    ///
    /// # Cancel safety
    ///
    /// This method is cancel safe. The work runs in a separate task, and continues if the future is dropped. Call it
    /// again to learn the outcome.
    ///
    /// # Errors
    ///
    /// Returns a [`ProcessError`] if a stored handler matches the message, or if the request's source is unknown or
    /// missing.
    ///
    /// # Panics
    ///
    /// Panics if it is called outside a Tokio runtime.
    ///
    /// # Examples
    ///
    /// ```
    /// # #[cfg(feature = "sqlite")]
    /// # #[tokio::main]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// use inbox_runtime::{Envelope, Inbox, Outcome, Tx, inbox_handler};
    /// use sqlx::Sqlite;
    ///
    /// #[inbox_handler(consumer = "billing")]
    /// async fn charge(cents: i64, tx: &mut Tx<Sqlite>) -> sqlx::Result<()> {
    ///     sqlx::query("INSERT INTO charges VALUES ($1)").bind(cents).execute(&mut *tx).await?;
    ///     Ok(())
    /// }
    ///
    /// # let dir = tempfile::tempdir()?;
    /// # let options = sqlx::sqlite::SqliteConnectOptions::new().filename(dir.path().join("db")).create_if_missing(true);
    /// # let pool = sqlx::SqlitePool::connect_with(options.journal_mode(sqlx::sqlite::SqliteJournalMode::Wal)).await?;
    /// # sqlx::query("CREATE TABLE charges (cents INTEGER)").execute(&pool).await?;
    /// let inbox = Inbox::builder(pool).register(charge::handler()).migrate_on_start().build().await?;
    ///
    /// let order = Envelope::new("250").id("order-1001");
    /// assert_eq!(inbox.process(order.clone()).await?, Outcome::Processed);
    /// assert_eq!(inbox.process(order).await?, Outcome::Duplicate);
    /// # Ok(()) }
    /// # #[cfg(not(feature = "sqlite"))]
    /// # fn main() {}
    /// ```
    pub async fn process(
        &self,
        request: impl Into<ProcessRequest>,
    ) -> Result<Outcome, ProcessError> {
        self.processor.process(request).await
    }

    /// Returns a cloneable handle for [`process`](Self::process) that stays usable while the inbox runs.
    ///
    /// # Examples
    ///
    /// ```
    /// # use inbox_runtime::{Envelope, Inbox, InboxDatabase, ProcessError, shutdown_signal};
    /// # async fn example<Db: InboxDatabase>(inbox: Inbox<Db>) -> Result<(), ProcessError> {
    /// let processor = inbox.processor();
    /// tokio::spawn(inbox.run_until(shutdown_signal()));
    /// let outcome = processor.process(Envelope::new("250").id("order-1001")).await?;
    /// # Ok(()) }
    /// ```
    #[must_use]
    pub fn processor(&self) -> Processor<Db> {
        self.processor.clone()
    }

    /// Receives and processes messages until `shutdown` completes, then shuts down gracefully.
    ///
    /// During the shutdown:
    ///
    /// 1. No new transaction starts, and messages that have not started are nacked.
    /// 2. Running handlers get the [shutdown timeout](crate::InboxBuilder::shutdown_timeout) to finish. After that,
    ///    they are rolled back, and messages that still wait for [standbys](crate::config::Durability) are nacked.
    /// 3. The relay gets up to 5 seconds of the remaining time to send the messages left in the outbox.
    ///
    /// This method does not fail. If the database or a broker is unavailable, the inbox keeps reconnecting, and reports
    /// the outage through its [`monitor`](Self::monitor).
    ///
    /// # Cancel safety
    ///
    /// This method is cancel safe. Dropping the future starts a shutdown with a timeout of zero, which the inbox's
    /// tasks complete in the background.
    ///
    /// # Panics
    ///
    /// Panics if it is called outside a Tokio runtime.
    ///
    /// # Examples
    ///
    /// ```
    /// # async fn example<Db: inbox_runtime::InboxDatabase>(inbox: inbox_runtime::Inbox<Db>) {
    /// let report = inbox.run_until(inbox_runtime::shutdown_signal()).await;
    /// println!("{} handlers were rolled back", report.aborted);
    /// # }
    /// ```
    pub async fn run_until(self, shutdown: impl Future<Output = ()>) -> ShutdownReport {
        let cx = Arc::clone(&self.cx);
        let _when_dropped = (cx.stop.clone().drop_guard(), cx.abort.clone().drop_guard());
        // Spawned, so that the shutdown completes even if the caller stops polling.
        let mut running = pin!(joined(self.spawn_tasks()));
        tokio::select! {
            _ = cx.unless_stopped(shutdown) => {}
            () = log_alerts(|| cx.monitor.health().alerts) => {}
            () = cx.monitor.update_gauges() => {}
        }
        tracing::info!(timeout = ?cx.settings.shutdown_timeout, "stopping");
        cx.stop.cancel();
        let stopped = match tokio::time::timeout(cx.settings.shutdown_timeout, &mut running).await {
            Ok(stopped) => stopped,
            Err(_) => {
                cx.abort.cancel();
                running.await
            }
        };
        tracing::info!(
            nacked = stopped.nacked,
            aborted = stopped.aborted,
            "stopped"
        );
        stopped
    }

    /// Not available: call [`run_until`](Self::run_until).
    #[doc(hidden)]
    pub fn run(self) -> Pending<ShutdownReport>
    where
        Self: RunNeedsAShutdownSignal,
    {
        pending()
    }

    /// Returns the route of every source that this process knows. A later one replaces an earlier one with its name.
    fn routes(&self) -> Vec<&Route<Db>> {
        let receiving = self.receivers.iter().map(|receiver| &receiver.route);
        self.processor.routes().chain(receiving).collect()
    }

    #[inline(never)] // See `precompiled`.
    pub(crate) fn spawn_tasks(self) -> JoinHandle<ShutdownReport> {
        spawn(self.run_tasks())
    }

    async fn run_tasks(self) -> ShutdownReport {
        let (cx, dispatcher) = (&self.cx, &self.dispatcher);
        let _when_it_panics = cx.stop.clone().drop_guard();
        let (mut tasks, mut workers) = (Vec::new(), Vec::new());
        // A relay-only inbox has nothing to lease.
        if !self.handlers.is_empty() {
            let routes = self.routes().into_iter();
            tasks.extend([
                spawn(Leaser::new(Arc::clone(dispatcher), routes).run()),
                spawn(run_store(Arc::clone(dispatcher), self.arrivals)),
            ]);
            if self.poller.is_some() && cx.rate_limits.all().len() > 0 {
                let dispatcher = Arc::clone(dispatcher);
                let on_turns = move || dispatcher.due.scheduled.notify_one();
                tasks.push(spawn(run_turns(Arc::clone(cx), on_turns)));
            }
            tasks.extend(self.poller.map(|poller| spawn(poller.run())));
            let worker = |number| spawn(run_worker(Arc::clone(dispatcher), number));
            workers.extend((0..dispatcher.queue.workers()).map(worker));
        }
        if self.receivers.is_empty() && !workers.is_empty() {
            tracing::info!(
                "the inbox has no broker, so it receives messages only from `process` and the database"
            );
        }
        if cx.settings.listen_notify {
            tasks.push(spawn(listen(Arc::clone(dispatcher))));
        }
        for receiver in self.receivers {
            tasks.push(spawn(receiver.run(Arc::clone(dispatcher))));
        }
        tasks.push(spawn(Arc::clone(&cx.barrier).watch(cx.stop.clone())));
        let publisher = self.relay.as_ref().and_then(Relay::publisher);
        tasks.extend(publisher.map(|it| spawn(broker_risks::watch(Arc::clone(cx), it))));
        let handlers_ended = CancellationToken::new();
        tasks.extend(self.relay.map(|relay| {
            spawn(relay.run(
                Arc::clone(dispatcher),
                self.handlers.clone(),
                handlers_ended.clone(),
            ))
        }));
        tasks.push(spawn(self.records.run(Arc::clone(cx))));
        tasks.push(spawn(self.risks.watch(Arc::clone(cx))));
        tasks.push(spawn(nodes::watch(Arc::clone(cx))));
        tasks.extend(self.purge.map(|purge| spawn(purge.run())));
        tasks.extend(
            self.reporter
                .map(|reporter| spawn(reporter.run(handlers_ended.clone()))),
        );
        let mut ending = pin!(async {
            let mut aborted = 0;
            if workers.is_empty() {
                cx.stop.cancelled().await;
            }
            for worker in workers {
                aborted += joined(worker).await;
            }
            cx.stop.cancel();
            self.processor.calls_ended().await;
            handlers_ended.cancel();
            dispatcher.delayed.emptied().await;
            // A receiver ends when all of its deliveries are settled.
            for task in tasks {
                joined(task).await;
            }
            cx.after_commit.close();
            let _ = cx
                .abort
                .run_until_cancelled(timeout(AFTER_COMMIT_WAIT, cx.after_commit.wait()))
                .await;
            if let transactions @ 1.. = cx.after_commit.len() {
                tracing::warn!(
                    transactions,
                    "the shutdown no longer waits for the code after commits"
                );
            }
            cx.sessions.close().await;
            dispatcher.replicating.close();
            dispatcher.replicating.wait().await;
            aborted
        });
        // Nack unstarted jobs immediately, so that other processes can take them while our handlers finish.
        let mut nacked = 0;
        let aborted = loop {
            let unstarted = async {
                cx.stop.cancelled().await;
                dispatcher.queue.drain().await
            };
            tokio::select! {
                biased;
                jobs = unstarted => nacked += give_back(dispatcher, jobs).boxed().await,
                aborted = &mut ending => break aborted,
            }
        };
        nacked += give_back(dispatcher, dispatcher.queue.try_drain())
            .boxed()
            .await;
        ShutdownReport { nacked, aborted }
    }
}

/// Never implemented, so that calling `run` gives a helpful compile error.
#[doc(hidden)]
#[diagnostic::on_unimplemented(
    message = "an inbox needs to know when to stop",
    label = "write `run_until(inbox_runtime::shutdown_signal())`, which stops on Ctrl-C or SIGTERM"
)]
pub trait RunNeedsAShutdownSignal {}

async fn joined<T: Default>(task: JoinHandle<T>) -> T {
    task.await.unwrap_or_else(|error| {
        tracing::error!(
            error = FailureText::of_error(&error).masked(),
            "one of the inbox's tasks panicked or was canceled"
        );
        T::default()
    })
}

impl<Db: InboxDatabase> ProcessOne for Inbox<Db> {
    type Request = ProcessRequest;
    type Processing = <Processor<Db> as ProcessOne>::Processing;

    fn process_one<Named: 'static>(&self, request: ProcessRequest) -> Self::Processing {
        self.processor.process_one::<Named>(request)
    }
}

impl<Db: InboxDatabase> fmt::Debug for Inbox<Db> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let sources: Vec<_> = self
            .receivers
            .iter()
            .map(|receiver| &receiver.route.source)
            .collect();
        let handlers: Vec<_> = self.handlers.iter().map(|handler| handler.spec).collect();
        f.debug_struct("Inbox")
            .field("concurrency", &self.cx.concurrency)
            .field("relays", &self.relay.is_some())
            .field("purges", &self.purge.is_some())
            .field("sources", &sources)
            .field("handlers", &handlers)
            .finish_non_exhaustive()
    }
}
