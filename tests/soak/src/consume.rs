//! The consumer process, which runs the inboxes of its [`Role`].
//!
//! It reports its [`Tally`] on stdout, and shuts down when stdin is closed.

use std::fs::OpenOptions;
use std::io::Read as _;
use std::path::PathBuf;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use futures_util::future::{FutureExt as _, Shared, join_all, try_join_all};
use inbox_guarantees::child::{die, say};
use inbox_guarantees::clock::SettableClock as _;
use inbox_guarantees::recorded::Record;
use inbox_guarantees::{
    OrderPlaced, bill, environment, on_each_database, sqlite_pool, unique, with_placeholders,
    workers,
};
use inbox_runtime::brokers::rabbitmq::RabbitMq;
use inbox_runtime::config::{PurgePolicy, Retention, RetryPolicy};
use inbox_runtime::extract::Attempt;
use inbox_runtime::testing::FailPoint;
use inbox_runtime::{
    Batch, HandlerError, Inbox, InboxBuilder, InboxDatabase, MessageId, State, Tx, inbox_handler,
};
use serde::{Deserialize, Serialize};
use sqlx::postgres::{PgConnectOptions, PgPoolOptions};
use sqlx::{MySql, Postgres, Row as _};
use tokio::sync::oneshot;
use tracing_subscriber::filter::{EnvFilter, filter_fn};
use tracing_subscriber::layer::{Layer as _, SubscriberExt as _};
use tracing_subscriber::util::SubscriberInitExt as _;

use crate::broker::{Broker, Queue};
use crate::calls::Calling as _;
use crate::citus::handlers::{self, Isolation};
use crate::database::Engine;
use crate::deploys;
use crate::message::{Action, NEEDS_REPLAY, NEIGHBOR, PARCELS, PLACES, Task};
use crate::ordered;
use crate::pooler::Pooler;
use crate::rollover;
use crate::services::{Service, Services};
use crate::tally::{self, Tally};

/// How often the tally is reported, if it has changed. Reports start at the first fail point.
const REPORT_INTERVAL: Duration = Duration::from_millis(50);

const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(5);

/// What a process runs.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub(crate) enum Role {
    /// The main service's handlers for the queues on this broker.
    Main(Broker),
    /// Another service in the same tables. It keeps claims for longer, and stored messages not at all.
    Neighbor,
    Chain(Service),
    /// The service with many steps. Gated calls wait for each other.
    Calls {
        is_gated: bool,
    },
    /// The service whose inline handler must keep the order.
    Ordered,
    Rollover(rollover::Role),
    Citus(Isolation),
    Replica(deploys::Service),
}

/// The configuration of a consumer process.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct Config {
    pub(crate) engine: Engine,
    pub(crate) role: Role,
    /// Distinguishes concurrent processes. A process has the same slot as the one that it replaces.
    pub(crate) slot: usize,
    /// The database's URL or file path.
    pub(crate) database: String,
    pub(crate) pooler: Option<Pooler>,
    /// The queues for [`PLACES`] or for the chain, in order.
    pub(crate) queues: Vec<Queue>,
    /// The simulated dependency is unavailable while this file exists.
    pub(crate) outage_file: PathBuf,
    pub(crate) seed: u64,
    /// The process kills itself with SIGKILL after reaching this many fail points, counted over all messages.
    pub(crate) dies_at: Option<u64>,
    /// The file that the log is appended to.
    pub(crate) log_file: PathBuf,
    /// The log filter, in `RUST_LOG` syntax.
    pub(crate) log: String,
}

impl Config {
    pub(crate) fn new(
        engine: Engine,
        role: Role,
        database: &str,
        queues: Vec<Queue>,
        log: &str,
    ) -> Self {
        Self {
            engine,
            role,
            slot: 0,
            database: database.to_owned(),
            pooler: None,
            queues,
            outage_file: PathBuf::from(environment("INBOX_SOAK_SERVERS")).join("outage"),
            seed: 0,
            dies_at: None,
            log_file: std::env::temp_dir().join(unique("inbox-soak") + ".log"),
            log: log.to_owned(),
        }
    }

    /// Returns the pooler, if this process connects through it.
    pub(crate) fn own_pooler(&self) -> Option<&Pooler> {
        self.pooler
            .as_ref()
            .filter(|pooler| pooler.is_for_all || self.slot > 0)
    }

    /// Returns the file that holds the error of this slot's latest `build()`, if it failed.
    pub(crate) fn build_error_file(&self) -> PathBuf {
        let Self {
            engine, role, slot, ..
        } = self;
        self.outage_file
            .with_file_name(format!("{engine:?}-{role:?}-{slot}.error"))
    }
}

type Failure = Box<dyn std::error::Error + Send + Sync>;

/// A shutdown signal that several tasks can await.
type Stop = Shared<oneshot::Receiver<()>>;

/// Returns a policy with short delays, of which only the first few are spent in memory.
pub(crate) fn quick_retries() -> RetryPolicy {
    RetryPolicy::default()
        .max_delay_in_memory(Duration::from_millis(300))
        .first_delay(Duration::from_millis(30))
        .max_delay(Duration::from_millis(500))
}

/// The state that all tasks of this process share.
struct Process {
    config: Config,
    records: Mutex<Vec<Record>>,
}

impl Process {
    /// Returns a builder with a source for each of these indexes into [`PLACES`].
    fn inbox<Db: InboxDatabase>(
        &self,
        pool: &sqlx::Pool<Db>,
        places: impl IntoIterator<Item = usize>,
    ) -> InboxBuilder<Db> {
        let mut builder = Inbox::builder(pool.clone());
        if self.config.own_pooler().is_some() {
            builder = builder.behind_transaction_pooler();
        }
        for place in places {
            let queue = &self.config.queues[place];
            let record;
            (builder, record) = queue.add_to(builder, PLACES[place].name, self.config.slot);
            self.records().push(record);
        }
        builder
            .shutdown_timeout(SHUTDOWN_TIMEOUT)
            .poll_interval(Duration::from_millis(400))
            // Short, so that a frozen process can lose its leases.
            .lease(Duration::from_secs(3))
    }

    /// Returns the default retention. One process of each service purges often.
    fn retention(&self) -> Retention {
        let seconds = match (self.config.role, self.config.slot) {
            (Role::Main(Broker::Redis), 0) => 4,
            (Role::Neighbor, 0) => 10,
            _ => 60,
        };
        Retention::default().purge(PurgePolicy::default().interval(Duration::from_secs(seconds)))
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

    fn tell(&self) {
        // Otherwise, another thread could print a newer tally first.
        let _stdout = std::io::stdout().lock();
        if let Ok(json) = serde_json::to_string(&self.tally()) {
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
            .retry(quick_retries())
            .on_fail_point(move |step, id| process.reach(step, id))
    }

    fn reach(&self, step: FailPoint, id: &str) {
        tally::LEASES.fetch_add((step == FailPoint::AfterLease).into(), Ordering::Relaxed);
        let reached = tally::FAIL_POINTS.fetch_add(1, Ordering::Relaxed) + 1;
        if self.config.dies_at == Some(reached) {
            self.tell();
            tracing::info!(?step, id, "killing this process");
            die();
        }
    }
}

on_each_database!(
    async fn perform(
        consumer: &str,
        task: &Task,
        id: &MessageId,
        attempt: Option<u32>,
        tx: &mut Tx<Db>,
    ) -> Result<(), HandlerError> {
        let account = sqlx::query("SELECT * FROM accounts WHERE id = 'acc-1'")
            .fetch_one(&mut *tx)
            .await?;
        let _: i64 = account.try_get("balance")?;
        if account.len() > 2 {
            tally::WIDER_ROWS.fetch_add(1, Ordering::Relaxed);
        }
        task.action.begin().await;
        let booking: OrderPlaced = task.booking(consumer);
        if task.action == Action::Undo {
            let mut undone = tx.savepoint().await?;
            bill!(Db, booking, id, undone);
            undone.rollback().await?;
        }
        bill!(Db, booking, id, tx);
        if task.action == Action::NeedsReplay {
            let sql = "SELECT 1 FROM inbox_dead_letters WHERE message_id = $1 AND consumer_name = $2 AND replays > 0";
            let replay = sqlx::query(with_placeholders::<Db>(sql))
                .bind(id.as_str())
                .bind(consumer);
            replay
                .fetch_optional(&mut *tx)
                .await?
                .ok_or_else(|| HandlerError::reject(NEEDS_REPLAY))?;
        }
        task.action.end(attempt)
    }

    #[inbox_handler(
        consumer = "billing",
        max_attempts = 8,
        on = "Task",
        from = "orders",
        messages_per_transaction = 8
    )]
    async fn billing(
        task: Task,
        tx: &mut Tx<Db>,
        id: MessageId,
        attempt: Attempt,
    ) -> Result<(), HandlerError> {
        perform("billing", &task, &id, Some(attempt.0), tx).await
    }

    #[inbox_handler(
        consumer = "audit",
        max_attempts = 8,
        on = "Task",
        from = "orders",
        messages_per_transaction = 8
    )]
    async fn audit(
        task: Task,
        tx: &mut Tx<Db>,
        id: MessageId,
        attempt: Attempt,
    ) -> Result<(), HandlerError> {
        perform("audit", &task, &id, Some(attempt.0), tx).await
    }

    #[inbox_handler(
        consumer = "refunding",
        max_attempts = 8,
        on = "Task",
        from = "refunds"
    )]
    async fn refunding(
        task: Task,
        tx: &mut Tx<Db>,
        id: MessageId,
        attempt: Attempt,
    ) -> Result<(), HandlerError> {
        perform("refunding", &task, &id, Some(attempt.0), tx).await
    }

    #[inbox_handler(
        consumer = "bookkeeping",
        max_attempts = 8,
        on = "Task",
        from = "payments",
        order_by = "payload:/account",
        after_dead_letter = "continue",
        messages_per_transaction = 8
    )]
    async fn bookkeeping(
        task: Task,
        tx: &mut Tx<Db>,
        id: MessageId,
        attempt: Attempt,
    ) -> Result<(), HandlerError> {
        perform("bookkeeping", &task, &id, Some(attempt.0), tx).await
    }

    #[inbox_handler(
        consumer = "metering",
        max_attempts = 8,
        on = "Task",
        from = "readings",
        messages_per_transaction = 8
    )]
    async fn metering(
        task: Task,
        tx: &mut Tx<Db>,
        id: MessageId,
        attempt: Attempt,
    ) -> Result<(), HandlerError> {
        perform("metering", &task, &id, Some(attempt.0), tx).await
    }

    #[inbox_handler(
        consumer = "statistics",
        max_attempts = 8,
        on = "Task",
        from = "events",
        batch(max = 10, linger = "5ms")
    )]
    async fn statistics(mut tasks: Batch<Task>, tx: &mut Tx<Db>) -> Result<(), HandlerError> {
        // Lock rows in a consistent order, so that batches do not deadlock.
        tasks
            .as_mut_slice()
            .sort_by(|one, other| one.order.account.cmp(&other.order.account));
        for task in &tasks {
            perform("statistics", task, task.id(), None, tx).await?;
        }
        Ok(())
    }

    #[inbox_handler(
        consumer = "clearing",
        max_attempts = 8,
        on = "Task",
        from = "transfers"
    )]
    async fn clearing(
        task: Task,
        tx: &mut Tx<Db>,
        id: MessageId,
        attempt: Attempt,
    ) -> Result<(), HandlerError> {
        perform("clearing", &task, &id, Some(attempt.0), tx).await
    }

    #[inbox_handler(
        consumer = "printing",
        max_attempts = 8,
        on = "Task",
        from = "invoices",
        mode = "stored",
        messages_per_transaction = 8
    )]
    async fn printing(
        task: Task,
        tx: &mut Tx<Db>,
        id: MessageId,
        attempt: Attempt,
        State(outage): State<PathBuf>,
    ) -> Result<(), HandlerError> {
        // Only the operator ends these delays, so it finds some however slow it is.
        if task.action == Action::Book
            && task.order.amount % 3 == 0
            && attempt.0 <= 2
            && outage.exists()
        {
            return Err(HandlerError::retry_after(
                Duration::from_hours(1),
                "out of paper",
            ));
        }
        perform("printing", &task, &id, Some(attempt.0), tx).await
    }

    #[inbox_handler(
        consumer = "filing",
        max_attempts = 8,
        on = "Task",
        from = "invoices",
        messages_per_transaction = 8
    )]
    async fn filing(
        task: Task,
        tx: &mut Tx<Db>,
        id: MessageId,
        attempt: Attempt,
    ) -> Result<(), HandlerError> {
        perform("filing", &task, &id, Some(attempt.0), tx).await
    }

    #[inbox_handler(
        consumer = "posting",
        max_attempts = 8,
        on = "Task",
        from = "postings",
        mode = "stored",
        order_by = "payload:/account",
        after_dead_letter = "continue",
        messages_per_transaction = 8
    )]
    async fn posting(
        task: Task,
        tx: &mut Tx<Db>,
        id: MessageId,
        attempt: Attempt,
    ) -> Result<(), HandlerError> {
        perform("posting", &task, &id, Some(attempt.0), tx).await
    }

    /// Some of this handler's messages crash the process.
    #[inbox_handler(
        consumer = "peril",
        max_attempts = 3,
        on = "Task",
        from = "perils",
        messages_per_transaction = 8
    )]
    async fn peril(
        task: Task,
        tx: &mut Tx<Db>,
        id: MessageId,
        attempt: Attempt,
    ) -> Result<(), HandlerError> {
        perform("peril", &task, &id, Some(attempt.0), tx).await
    }

    #[inbox_handler(consumer = "shipping")]
    async fn shipping(
        task: Task,
        tx: &mut Tx<Db>,
        id: MessageId,
        State(away): State<PathBuf>,
    ) -> Result<(), HandlerError> {
        perform("shipping", &task, &id, None, tx).await?;
        if away.exists() {
            tally::OUTAGE_CALLS.fetch_add(1, Ordering::Relaxed);
            return Err("the dependency is unavailable".into());
        }
        Ok(())
    }

    #[inbox_handler(consumer = "archiving", max_attempts = 8, mode = "stored")]
    async fn archiving(
        task: Task,
        tx: &mut Tx<Db>,
        id: MessageId,
        attempt: Attempt,
    ) -> Result<(), HandlerError> {
        perform("archiving", &task, &id, Some(attempt.0), tx).await
    }

    #[inbox_handler(consumer = "indexing", max_attempts = 8)]
    async fn indexing(
        task: Task,
        tx: &mut Tx<Db>,
        id: MessageId,
        attempt: Attempt,
    ) -> Result<(), HandlerError> {
        perform("indexing", &task, &id, Some(attempt.0), tx).await
    }

    pub(super) async fn run(pool: sqlx::Pool<Db>, process: Arc<Process>, stop: Stop) {
        match process.config.role {
            Role::Main(broker) => run_main(broker, pool, process, stop).await,
            Role::Neighbor => run_neighbor(pool, process, stop).await,
            Role::Chain(service) => serve::<Db>(service, pool, process, stop).await,
            Role::Calls { is_gated } => {
                let inbox = process.configure(process.inbox(&pool, [0]));
                run_until(
                    &process,
                    [Db::register_calls(inbox, is_gated)],
                    stop.map(drop),
                )
                .await;
            }
            Role::Ordered => {
                let inbox = process.configure(process.inbox(&pool, []));
                let inbox = ordered::configure(inbox, &process.config);
                run_until(&process, [inbox], stop.map(drop)).await;
            }
            Role::Replica(service) => service.serve_failing(&process.config, pool, stop).await,
            role => unreachable!("{role:?} needs PostgreSQL"),
        }
    }

    async fn run_neighbor(pool: sqlx::Pool<Db>, process: Arc<Process>, stop: Stop) {
        let inbox = process
            .configure(process.inbox(&pool, [NEIGHBOR]))
            .register(archiving::handler())
            .register(indexing::handler())
            .concurrency(1)
            .prefetch(8)
            .retention(
                process
                    .retention()
                    .processed(Duration::from_hours(30 * 24))
                    .stored(Duration::ZERO),
            );
        run_until(&process, [inbox], stop.map(drop)).await;
    }

    async fn run_main(broker: Broker, pool: sqlx::Pool<Db>, process: Arc<Process>, stop: Stop) {
        let places = (0..NEIGHBOR).filter(|place| process.config.queues[*place].broker == broker);
        let is_separate = |place: &usize| ["transfers", PARCELS].contains(&PLACES[*place].name);
        let (separate, shared): (Vec<_>, Vec<_>) = places.partition(is_separate);
        let inbox = |places: &[usize]| {
            let inbox = process
                .inbox(&pool, places.iter().copied())
                .concurrency(workers::<Db>(3));
            places
                .iter()
                .fold(inbox, |inbox, place| register(inbox, PLACES[*place].name))
        };
        let shared = process
            .configure(inbox(&shared))
            .state(process.config.outage_file.clone())
            .prefetch(24)
            .retention(process.retention());
        let separate = separate.into_iter().map(|place| match PLACES[place].name {
            PARCELS => inbox(&[place])
                .state(process.config.outage_file.clone())
                .concurrency(1),
            _ => process.configure(inbox(&[place])),
        });
        run_until(&process, separate.chain([shared]), stop.map(drop)).await;
    }

    fn register(inbox: InboxBuilder<Db>, source: &str) -> InboxBuilder<Db> {
        match source {
            "orders" => inbox
                .register(billing::handler())
                .register(audit::handler()),
            "refunds" => inbox.register(refunding::handler()),
            "payments" => inbox.register(bookkeeping::handler()),
            "readings" => inbox.register(metering::handler()),
            "events" => inbox.register(statistics::handler()),
            "transfers" => inbox.register(clearing::handler()),
            "perils" => inbox.register(peril::handler()),
            PARCELS => inbox.register(shipping::handler()),
            "invoices" => inbox
                .register(printing::handler())
                .register(filing::handler()),
            "postings" => inbox.register(posting::handler()),
            _ => unreachable!("`{source}` has no handler"),
        }
    }
);

/// Runs inboxes until `stop`. Returns early if one of them cannot be built.
async fn run_until<Db: InboxDatabase>(
    process: &Process,
    inboxes: impl IntoIterator<Item = InboxBuilder<Db>>,
    stop: impl Future<Output = ()>,
) {
    let (stop, error_file) = (stop.shared(), process.config.build_error_file());
    match try_join_all(inboxes.into_iter().map(InboxBuilder::build)).await {
        Ok(inboxes) => {
            let _ = std::fs::remove_file(error_file);
            join_all(inboxes.into_iter().map(|it| it.run_until(stop.clone()))).await;
        }
        Err(error) => {
            tracing::warn!(error = &error as &dyn std::error::Error, "build failed");
            let _ = std::fs::write(error_file, error.to_string());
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
    let queues = &process.config.queues;
    let inbox = process.configure(process.inbox(&pool, []));
    let until_stopped = async {
        tokio::select! {
            _ = stop => {}
            () = Db::place_orders(&pool, &queues[0].name), if service == Service::Orders => {}
        }
    };
    run_until(
        &process,
        [Db::configure(service, inbox, queues)],
        until_stopped,
    )
    .await;
}

/// Runs a process of a rollover run.
async fn roll_over(role: rollover::Role, pool: sqlx::PgPool, process: Arc<Process>, stop: Stop) {
    if role == rollover::Role::Owner {
        // The fleet waits for a first report, and this process handles no messages.
        process.tell();
        let dies = process.config.dies_at.is_some();
        return tokio::select! {
            _ = stop => {}
            Err(error) = rollover::maintain(pool, dies) => tracing::warn!(?error, "maintenance failed"),
        };
    }
    let inbox = process.configure(process.inbox(&pool, [0]));
    run_until(&process, [rollover::register(inbox)], stop.map(drop)).await;
}

/// Runs a process of a Citus run.
async fn on_citus(isolation: Isolation, pool: sqlx::PgPool, process: Arc<Process>, stop: Stop) {
    let Queue { url, name, .. } = &process.config.queues[0];
    let inbox = process.configure(process.inbox(&pool, [0]));
    let inbox = inbox.relay(RabbitMq::new(url).publisher());
    let inbox = handlers::register(inbox, isolation, name, handlers::BURST);
    run_until(&process, [inbox], stop.map(drop)).await;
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
        .with(tally::Counting.with_filter(filter_fn(tally::Counting::needs)))
        .init();
    std::panic::set_hook(Box::new(move |panic| {
        tracing::warn!(pid, %panic, "panicked");
    }));
    tracing::info!(pid, role = ?config.role, dies_at = config.dies_at, "starting a consumer");
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(2)
        // Puts the process id in each line of the log, which several processes share.
        .thread_name(pid.to_string())
        .enable_all()
        .build()?;
    runtime.block_on(work(Arc::new(Process {
        config,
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
                if tally != told && tally.fail_points > 0 {
                    process.tell();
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
                let pool = postgres_pool(&process.config)?;
                match process.config.role {
                    Role::Rollover(role) => roll_over(role, pool, process, stop).await,
                    Role::Citus(isolation) => on_citus(isolation, pool, process, stop).await,
                    Role::Replica(service) => service.serve(&process.config, pool, stop).await,
                    _ => postgres::run(pool, process, stop).await,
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
    process.tell();
    Ok(())
}

fn postgres_pool(config: &Config) -> sqlx::Result<sqlx::PgPool> {
    let (pool, options) = match config.own_pooler() {
        Some(pooler) => {
            let options: PgConnectOptions = pooler.url_for(&config.database).parse()?;
            (PgPoolOptions::new(), options.statement_cache_capacity(0))
        }
        None => (Postgres::seeing_the_clock(), config.database.parse()?),
    };
    Ok(pool
        .max_connections(14)
        .acquire_timeout(Duration::from_secs(5))
        .connect_lazy_with(options))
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
