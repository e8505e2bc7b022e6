//! The consumer process, which runs three inboxes with a handler for each dispatch mode.
//!
//! It reports its [`Tally`] on stdout, and shuts down when stdin is closed.

use std::fs::OpenOptions;
use std::io::Read as _;
use std::path::PathBuf;
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use futures_util::future::{FutureExt as _, Shared};
use inbox_guarantees::child::{die, say};
use inbox_guarantees::clock::SettableClock as _;
use inbox_guarantees::recorded::{Record, Recorded};
use inbox_guarantees::{OrderPlaced, bill, on_each_database, sqlite_pool};
use inbox_runtime::adapter::Source;
use inbox_runtime::brokers::RabbitMq;
use inbox_runtime::testing::FailPoint;
use inbox_runtime::{
    Attempt, Batch, HandlerError, Inbox, InboxBuilder, InboxDatabase, MessageId, PurgePolicy,
    Retention, RetryPolicy, State, Tx, inbox_handler,
};
use serde::{Deserialize, Serialize};
use sqlx::{MySql, Postgres, Row as _};
use tokio::sync::oneshot;
use tracing::level_filters::LevelFilter;
use tracing_subscriber::filter::{EnvFilter, filter_fn};
use tracing_subscriber::layer::{Layer as _, SubscriberExt as _};
use tracing_subscriber::util::SubscriberInitExt as _;

use crate::citus::handlers::{self, Isolation};
use crate::database::Engine;
use crate::message::{Act, PARCELS, PLACES, Task};
use crate::rollover::{self, Role};
use crate::services::{Service, Services};
use crate::tally::{self, Tally};

/// How often the tally is reported, if it has changed.
const REPORT_INTERVAL: Duration = Duration::from_millis(50);

const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(5);

/// The configuration of a consumer process.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct Config {
    pub(crate) engine: Engine,
    /// The chain service to run, or `None` to run the three inboxes.
    pub(crate) service: Option<Service>,
    /// The role in a rollover run, which replaces the three inboxes.
    pub(crate) rollover: Option<Role>,
    /// The isolation level in a Citus run, which replaces the three inboxes.
    pub(crate) citus: Option<Isolation>,
    /// The database's URL or file path.
    pub(crate) database: String,
    pub(crate) amqp: String,
    /// The queue names for [`PLACES`] or for the chain, in order.
    pub(crate) queues: Vec<String>,
    /// The simulated dependency is unavailable while this file exists.
    pub(crate) outage_file: PathBuf,
    pub(crate) seed: u64,
    /// The process kills itself with SIGKILL after reaching this many fail points, counted over all messages.
    pub(crate) dies_at: Option<u32>,
    /// The file that the log is appended to.
    pub(crate) log_file: PathBuf,
    /// The log filter, in `RUST_LOG` syntax.
    pub(crate) log: String,
}

type Failure = Box<dyn std::error::Error + Send + Sync>;

/// A shutdown signal that several tasks can await.
type Stop = Shared<oneshot::Receiver<()>>;

/// The state that all tasks of this process share.
struct Process {
    config: Config,
    /// The number of fail points reached.
    steps: AtomicU32,
    records: Mutex<Vec<Record>>,
}

impl Process {
    /// Returns the source for `PLACES[place]`.
    fn source(&self, place: usize) -> impl Source + use<> {
        let queue = &self.config.queues[place];
        let (source, record) = Recorded::new(RabbitMq::new(&self.config.amqp).queue(queue));
        self.records().push(record);
        source
    }

    /// Returns a builder with the sources whose names match `takes`.
    fn inbox<Db: InboxDatabase>(
        &self,
        pool: &sqlx::Pool<Db>,
        takes: fn(&str) -> bool,
    ) -> InboxBuilder<Db> {
        let mut builder = Inbox::builder(pool.clone());
        for (index, place) in PLACES.iter().enumerate() {
            if takes(place.name) {
                builder = builder.source(place.name, self.source(index));
            }
        }
        builder
            .shutdown_timeout(SHUTDOWN_TIMEOUT)
            .poll_interval(Duration::from_millis(200))
            // Short, so that a frozen process can lose its leases.
            .lease(Duration::from_secs(3))
    }

    fn records(&self) -> std::sync::MutexGuard<'_, Vec<Record>> {
        self.records.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn tally(&self) -> Tally {
        let redelivered: usize = self.records().iter().map(Record::redelivered).sum();
        Tally {
            redelivered: u64::try_from(redelivered).unwrap_or(u64::MAX),
            ..tally::of_this_process()
        }
    }

    fn tell(&self, tally: &Tally) {
        if let Ok(json) = serde_json::to_string(tally) {
            say(format_args!("{json}"));
        }
    }

    /// Applies the settings shared by the inboxes that retry quickly.
    fn configure<Db: InboxDatabase>(
        self: &Arc<Self>,
        builder: InboxBuilder<Db>,
    ) -> InboxBuilder<Db> {
        let process = Arc::clone(self);
        builder
            .retry(
                RetryPolicy::default()
                    .max_delay_in_memory(Duration::from_millis(300))
                    .first_delay(Duration::from_millis(30))
                    .max_delay(Duration::from_millis(500)),
            )
            // Messages that always fail may be the only ones left, and would open the breaker.
            .circuit_breaker(None)
            .on_fail_point(move |step, id| process.reach(step, id))
    }

    fn reach(&self, step: FailPoint, id: &str) {
        let reached = self.steps.fetch_add(1, Ordering::Relaxed) + 1;
        if self.config.dies_at == Some(reached) {
            self.tell(&self.tally());
            tracing::info!(?step, id, "killing this process");
            die();
        }
    }
}

on_each_database! {
    async fn perform(
        consumer: &str,
        task: &Task,
        id: &MessageId,
        attempt: Option<u32>,
        tx: &mut Tx<Db>,
    ) -> Result<(), HandlerError> {
        let account = sqlx::query("SELECT * FROM accounts WHERE id = 'acc-1'").fetch_one(&mut *tx).await?;
        let _: i64 = account.try_get("balance")?;
        if account.len() > 2 {
            tally::WIDER_ROWS.fetch_add(1, Ordering::Relaxed);
        }
        task.act.begin().await;
        let booking: OrderPlaced = task.booking(consumer);
        if task.act == Act::Undo {
            let mut undone = tx.savepoint().await?;
            bill!(Db, booking, id, undone);
            undone.rollback().await?;
        }
        bill!(Db, booking, id, tx);
        task.act.end(attempt)
    }

    #[inbox_handler(consumer = "billing", max_attempts = 8, on = "Task", from = "orders")]
    async fn billing(task: Task, tx: &mut Tx<Db>, id: MessageId, attempt: Attempt) -> Result<(), HandlerError> {
        perform("billing", &task, &id, Some(attempt.0), tx).await
    }

    #[inbox_handler(consumer = "audit", max_attempts = 8, on = "Task", from = "orders")]
    async fn audit(task: Task, tx: &mut Tx<Db>, id: MessageId, attempt: Attempt) -> Result<(), HandlerError> {
        perform("audit", &task, &id, Some(attempt.0), tx).await
    }

    #[inbox_handler(consumer = "refunding", max_attempts = 8, on = "Task", from = "refunds", own_transaction = true)]
    async fn refunding(task: Task, tx: &mut Tx<Db>, id: MessageId, attempt: Attempt) -> Result<(), HandlerError> {
        perform("refunding", &task, &id, Some(attempt.0), tx).await
    }

    #[inbox_handler(consumer = "bookkeeping", max_attempts = 8, on = "Task", from = "payments", order_by = "payload:/account")]
    async fn bookkeeping(task: Task, tx: &mut Tx<Db>, id: MessageId, attempt: Attempt) -> Result<(), HandlerError> {
        perform("bookkeeping", &task, &id, Some(attempt.0), tx).await
    }

    #[inbox_handler(consumer = "metering", max_attempts = 8, on = "Task", from = "readings")]
    async fn metering(task: Task, tx: &mut Tx<Db>, id: MessageId, attempt: Attempt) -> Result<(), HandlerError> {
        perform("metering", &task, &id, Some(attempt.0), tx).await
    }

    #[inbox_handler(consumer = "statistics", max_attempts = 8, on = "Task", from = "events", batch(max = 10, linger = "5ms"))]
    async fn statistics(mut tasks: Batch<Task>, tx: &mut Tx<Db>) -> Result<(), HandlerError> {
        // Lock rows in a consistent order, so that batches do not deadlock.
        tasks.as_mut_slice().sort_by(|one, other| one.order.account.cmp(&other.order.account));
        for task in &tasks {
            perform("statistics", task, task.id(), None, tx).await?;
        }
        Ok(())
    }

    #[inbox_handler(consumer = "clearing", max_attempts = 8, on = "Task", from = "transfers")]
    async fn clearing(task: Task, tx: &mut Tx<Db>, id: MessageId, attempt: Attempt) -> Result<(), HandlerError> {
        perform("clearing", &task, &id, Some(attempt.0), tx).await
    }

    #[inbox_handler(consumer = "printing", max_attempts = 8, on = "Task", from = "invoices", mode = "stored")]
    async fn printing(task: Task, tx: &mut Tx<Db>, id: MessageId, attempt: Attempt) -> Result<(), HandlerError> {
        perform("printing", &task, &id, Some(attempt.0), tx).await
    }

    #[inbox_handler(consumer = "filing", max_attempts = 8, on = "Task", from = "invoices")]
    async fn filing(task: Task, tx: &mut Tx<Db>, id: MessageId, attempt: Attempt) -> Result<(), HandlerError> {
        perform("filing", &task, &id, Some(attempt.0), tx).await
    }

    #[inbox_handler(
        consumer = "posting", max_attempts = 8, on = "Task", from = "postings",
        mode = "stored", order_by = "payload:/account", on_dead_letter = "continue",
    )]
    async fn posting(task: Task, tx: &mut Tx<Db>, id: MessageId, attempt: Attempt) -> Result<(), HandlerError> {
        perform("posting", &task, &id, Some(attempt.0), tx).await
    }

    /// Some of this handler's messages crash the process.
    #[inbox_handler(consumer = "peril", max_attempts = 3, on = "Task", from = "perils")]
    async fn peril(task: Task, tx: &mut Tx<Db>, id: MessageId, attempt: Attempt) -> Result<(), HandlerError> {
        perform("peril", &task, &id, Some(attempt.0), tx).await
    }

    #[inbox_handler(consumer = "shipping")]
    async fn shipping(task: Task, tx: &mut Tx<Db>, id: MessageId, State(away): State<PathBuf>) -> Result<(), HandlerError> {
        perform("shipping", &task, &id, None, tx).await?;
        if away.exists() {
            tally::OUTAGE_CALLS.fetch_add(1, Ordering::Relaxed);
            return Err("the dependency is unavailable".into());
        }
        Ok(())
    }

    pub(super) async fn run(pool: sqlx::Pool<Db>, process: Arc<Process>, stop: Stop) {
        if let Some(service) = process.config.service {
            return serve::<Db>(service, pool, process, stop).await;
        }
        let several = async {
            let builder = process.inbox(&pool, |name| !["transfers", PARCELS].contains(&name));
            process
                .configure(builder)
                .register(billing::handler())
                .register(audit::handler())
                .register(refunding::handler())
                .register(bookkeeping::handler())
                .register(metering::handler())
                .register(statistics::handler())
                .register(printing::handler())
                .register(filing::handler())
                .register(posting::handler())
                .register(peril::handler())
                .messages_per_transaction(8)
                .skip_slow_start()
                .prefetch(24)
                .retention(Retention::default().purge(PurgePolicy::default().interval(Duration::from_secs(1))))
                .build()
                .await
        };
        let plain = process.inbox(&pool, |name| name == "transfers");
        let plain = process.configure(plain).register(clearing::handler()).build();
        let patient = process
            .inbox(&pool, |name| name == PARCELS)
            .register(shipping::handler())
            .state(process.config.outage_file.clone())
            .concurrency(1)
            .build();
        match tokio::try_join!(several, plain, patient) {
            Ok((several, plain, patient)) => {
                let until = || stop.clone().map(drop);
                tokio::join!(several.run_until(until()), plain.run_until(until()), patient.run_until(until()));
            }
            Err(error) => tracing::warn!(error = &error as &dyn std::error::Error, "build failed"),
        }
    }
}

/// Runs a service of the chain.
async fn serve<Db: Services>(
    service: Service,
    pool: sqlx::Pool<Db>,
    process: Arc<Process>,
    stop: Stop,
) {
    let Config { amqp, queues, .. } = &process.config;
    let inbox = process.configure(process.inbox(&pool, |_| false));
    let inbox = match Db::configure(service, inbox, amqp, queues).build().await {
        Ok(inbox) => inbox,
        Err(error) => {
            return tracing::warn!(error = &error as &dyn std::error::Error, "build failed");
        }
    };
    let until_stopped = async {
        tokio::select! {
            _ = stop => {}
            () = Db::place_orders(&pool, &queues[0]), if service == Service::Orders => {}
        }
    };
    inbox.run_until(until_stopped).await;
}

/// Runs a process of a rollover run.
async fn roll_over(role: Role, pool: sqlx::PgPool, process: Arc<Process>, stop: Stop) {
    if role == Role::Owner {
        let dies = process.config.dies_at.is_some();
        return tokio::select! {
            _ = stop => {}
            Err(error) = rollover::maintain(pool, dies) => tracing::warn!(?error, "maintenance failed"),
        };
    }
    let inbox = process
        .inbox(&pool, |_| false)
        .source("orders", process.source(0));
    match rollover::register(process.configure(inbox)).build().await {
        Ok(inbox) => _ = inbox.run_until(stop.map(drop)).await,
        Err(error) => tracing::warn!(error = &error as &dyn std::error::Error, "build failed"),
    }
}

/// Runs a process of a Citus run.
async fn on_citus(isolation: Isolation, pool: sqlx::PgPool, process: Arc<Process>, stop: Stop) {
    let Config { amqp, queues, .. } = &process.config;
    let inbox = process
        .configure(process.inbox(&pool, |_| false))
        .source("orders", process.source(0))
        .relay(RabbitMq::new(amqp).publisher());
    match handlers::register(inbox, isolation, &queues[0])
        .build()
        .await
    {
        Ok(inbox) => _ = inbox.run_until(stop.map(drop)).await,
        Err(error) => tracing::warn!(error = &error as &dyn std::error::Error, "build failed"),
    }
}

/// Runs the consumer process until it shuts down.
pub(crate) fn consume(config: &str) -> Result<(), Failure> {
    let config: Config = serde_json::from_str(config)?;
    fastrand::seed(config.seed);
    let log = OpenOptions::new()
        .append(true)
        .create(true)
        .open(&config.log_file)?;
    let pid = std::process::id();
    tracing_subscriber::registry()
        .with(
            tracing_subscriber::fmt::layer()
                .with_ansi(false)
                .with_thread_names(true)
                .with_writer(Arc::new(log))
                .with_filter(EnvFilter::try_new(&config.log)?),
        )
        .with(tally::Counting.with_filter(filter_fn(|event| {
            event.target().starts_with("inbox_runtime") && *event.level() <= LevelFilter::DEBUG
        })))
        .init();
    std::panic::set_hook(Box::new(move |panic| {
        tracing::warn!(pid, %panic, "panicked");
    }));
    tracing::info!(pid, dies_at = config.dies_at, "starting a consumer");
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(4)
        // Puts the process id in each line of the log, which several processes share.
        .thread_name(pid.to_string())
        .enable_all()
        .build()?;
    runtime.block_on(work(Arc::new(Process {
        config,
        steps: AtomicU32::new(0),
        records: Mutex::default(),
    })))
}

async fn work(process: Arc<Process>) -> Result<(), Failure> {
    let stop = until_stdin_closes().shared();
    let telling = tokio::spawn({
        let process = Arc::clone(&process);
        async move {
            let mut told = Tally::default();
            loop {
                tokio::time::sleep(REPORT_INTERVAL).await;
                let tally = process.tally();
                if tally != told {
                    process.tell(&tally);
                    told = tally;
                }
            }
        }
    });
    // Keep retrying while the servers are unavailable.
    while stop.clone().now_or_never().is_none() {
        let stop = stop.clone();
        let process = Arc::clone(&process);
        match process.config.engine {
            Engine::Postgres => {
                let options = Postgres::seeing_the_clock()
                    .max_connections(14)
                    .acquire_timeout(Duration::from_secs(5));
                let pool = options.connect_lazy(&process.config.database)?;
                match (process.config.rollover, process.config.citus) {
                    (Some(role), _) => roll_over(role, pool, process, stop).await,
                    (_, Some(isolation)) => on_citus(isolation, pool, process, stop).await,
                    (None, None) => postgres::run(pool, process, stop).await,
                }
            }
            Engine::MySql => {
                let options = MySql::seeing_the_clock()
                    .max_connections(14)
                    .acquire_timeout(Duration::from_secs(5));
                mysql::run(
                    options.connect_lazy(&process.config.database)?,
                    process,
                    stop,
                )
                .await;
            }
            Engine::Sqlite => {
                let pool = sqlite_pool(process.config.database.as_ref(), 8).await;
                sqlite::run(pool, process, stop).await;
            }
        }
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    telling.abort();
    // Wait for the task, so that an older tally is not printed after the final one.
    let _ = telling.await;
    process.tell(&process.tally());
    Ok(())
}

/// Completes when stdin is closed.
fn until_stdin_closes() -> oneshot::Receiver<()> {
    let (tell, told) = oneshot::channel();
    std::thread::spawn(move || {
        let _ = std::io::stdin().lock().read_to_end(&mut Vec::new());
        let _ = tell.send(());
    });
    told
}
