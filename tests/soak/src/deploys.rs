//! Replaces the replicas of a service one by one while messages wait, and measures the order and the longest wait.
//!
//! Unless its handler fails, the deploys also add a second consumer, roll it back, add it again and rename it.
//!
//! Sessions and leases keep their default timeouts, so a stop that leaves one to expire shows as a long wait.

use std::path::Path;
use std::process::ExitCode;
use std::time::{Duration, Instant};

use fastrand::Rng;
use inbox_guarantees::child::{Consumer, say};
use inbox_guarantees::{OrderPlaced, Sandbox, TestDatabase as _, eventually};
use inbox_guarantees::{kafka, nats, rabbitmq, redis, sqs};
use inbox_runtime::brokers::Publisher;
use inbox_runtime::brokers::kafka::Kafka;
use inbox_runtime::brokers::nats::Nats;
use inbox_runtime::brokers::rabbitmq::{QueueKind, RabbitMq};
use inbox_runtime::brokers::redis::Redis;
use inbox_runtime::testing::TimeLimit;
use inbox_runtime::{Inbox, InboxBuilder, MessageId, SourceConfig, Tx, inbox_handler};
use lapin::types::AMQPValue;
use serde::{Deserialize, Serialize};
use serde_json::json;
use sqlx::{MySql, Pool, Postgres, Sqlite};
use tokio::time::sleep;

use crate::broker::{Broker, Queue};
use crate::consume::{Config, Role, quick_retries};
use crate::database::Engine;
use crate::mail::{self, Mail};
use crate::options::Options;
use crate::ordered::{self, Failing, KEYS, order};
use crate::run::until;
use crate::verdict::waiting;

const REPLICAS: usize = 3;
const DEPLOYS: [Mail; 3] = [Mail::Added, Mail::Absent, Mail::Added];

/// The messages that wait at each stop. That is more than the default prefetch, so some are still at the broker.
const BACKLOG: i64 = 10 * KEYS;

/// The goal for the longest wait. It depends on the machine, so missing it does not fail the run.
const GOAL: Duration = Duration::from_secs(10);

/// How long a backlog may take before its messages count as lost.
const LIMIT: Duration = Duration::from_secs(150);

/// The line that a replica prints once its source is open.
const READY: &str = "ready";

/// The settings of a queue and its source.
#[derive(Debug, Clone, Copy, PartialEq, Serialize, Deserialize)]
enum Setup {
    Kafka {
        partitions: i32,
    },
    ClassicQueue,
    QuorumQueue,
    OneUnacked,
    OneReader,
    Fifo,
    /// All replicas read concurrently. The other setups are those in which the guide promises order.
    Shared(Broker),
}

impl Setup {
    const ALL: [Self; 11] = [
        Self::ClassicQueue,
        Self::QuorumQueue,
        Self::Shared(Broker::RabbitMq),
        Self::OneUnacked,
        Self::Shared(Broker::Nats),
        Self::OneReader,
        Self::Shared(Broker::Redis),
        Self::Fifo,
        Self::Shared(Broker::Sqs),
        Self::Kafka { partitions: 1 },
        Self::Kafka { partitions: 2 },
    ];

    const fn broker(self) -> Broker {
        match self {
            Self::Kafka { .. } => Broker::Kafka,
            Self::ClassicQueue | Self::QuorumQueue => Broker::RabbitMq,
            Self::OneUnacked => Broker::Nats,
            Self::OneReader => Broker::Redis,
            Self::Fifo => Broker::Sqs,
            Self::Shared(broker) => broker,
        }
    }

    const fn is_ordered(self) -> bool {
        !matches!(self, Self::Shared(_))
    }

    /// Returns the services that read this queue, each with its database.
    fn services(self) -> impl Iterator<Item = (Service, Engine)> {
        let mut modes = vec![(Mode::Inline, Engine::Postgres)];
        // Without order, the other handlers would add nothing that an inline one does not show.
        if self.is_ordered() {
            modes.extend([Mode::Stored, Mode::Failing].map(|mode| (mode, Engine::Postgres)));
        }
        if self == (Self::Kafka { partitions: 2 }) {
            modes.extend([Engine::MySql, Engine::Sqlite].map(|engine| (Mode::Failing, engine)));
        }
        modes.into_iter().map(move |(mode, engine)| {
            (
                Service {
                    setup: self,
                    mode,
                    mail: Mail::Absent,
                },
                engine,
            )
        })
    }

    fn describe(self) -> String {
        match self {
            Self::Kafka { partitions } => return format!("partitions: {partitions}"),
            Self::ClassicQueue => "classic, single active consumer",
            Self::QuorumQueue => "quorum, single active consumer",
            Self::OneUnacked => "one unacknowledged message",
            Self::OneReader => "one reader",
            Self::Fifo => "FIFO",
            Self::Shared(_) => "shared",
        }
        .to_owned()
    }

    async fn create_queue(self) -> Queue {
        let broker = self.broker();
        let single = ("x-single-active-consumer", AMQPValue::Boolean(true));
        let unlimited = ("x-delivery-limit", AMQPValue::LongInt(i32::MAX));
        let rabbitmq = async |kind, arguments| {
            let queue = rabbitmq::TestQueue::on(&broker.url(), kind, arguments).await;
            queue.name
        };
        let arguments = [single, unlimited];
        broker.queue(&match self {
            Self::Kafka { partitions } => kafka::TestTopic::new(partitions).await.name,
            Self::ClassicQueue => rabbitmq(QueueKind::Classic, &arguments[..1]).await,
            Self::QuorumQueue => rabbitmq(QueueKind::Quorum, &arguments[..]).await,
            Self::OneUnacked => {
                let consumer = json!({ "max_ack_pending": 1 });
                nats::TestStream::new(consumer).await.name
            }
            Self::Shared(Broker::Nats) => nats::TestStream::new(json!({})).await.name,
            Self::Fifo => sqs::TestQueue::new(&[("FifoQueue", "true")]).await.url,
            Self::OneReader | Self::Shared(_) => return broker.create_queue().await,
        })
    }

    fn source(self, queue: &Queue) -> SourceConfig {
        let Queue { broker, url, name } = queue;
        let source = match broker {
            Broker::Kafka => SourceConfig::new(Kafka::new(url).topic(name).group(name)),
            Broker::RabbitMq if self == Self::QuorumQueue => {
                SourceConfig::new(RabbitMq::new(url).queue(name).delivery_limit(u32::MAX))
            }
            Broker::RabbitMq => SourceConfig::new(RabbitMq::new(url).queue(name)),
            Broker::Nats => SourceConfig::new(Nats::new(url).consumer(name, nats::CONSUMER)),
            Broker::Redis => {
                // The replicas get new names, as new hosts would.
                let reader = std::process::id();
                let stream = Redis::new(url).stream(name, redis::GROUP);
                SourceConfig::new(stream.consumer_name(format!("billing-{reader}")))
            }
            Broker::Sqs => SourceConfig::new(sqs::TestQueue::at(name).source()),
        };
        match self {
            Self::QuorumQueue | Self::OneUnacked => source.prefetch(1),
            Self::Shared(_) => source.unordered(),
            _ => source,
        }
    }
}

/// The handler of a service.
#[derive(Debug, Clone, Copy, PartialEq, Serialize, Deserialize)]
enum Mode {
    Inline,
    Stored,
    /// Inline, with the injected failures of [`ordered`]. Only this handler runs on every database.
    Failing,
}

/// The service that is deployed.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub(crate) struct Service {
    setup: Setup,
    mode: Mode,
    mail: Mail,
}

#[inbox_handler(consumer = "billing", order_by = "payload:/account")]
async fn charge(order: OrderPlaced, tx: &mut Tx<Postgres>, id: MessageId) -> sqlx::Result<()> {
    // Leaves time for another replica to overtake.
    sleep(Duration::from_millis(fastrand::u64(..10))).await;
    Postgres::bill(tx, &order, id.as_str()).await
}

#[inbox_handler(consumer = "billing", order_by = "payload:/account", mode = "stored")]
async fn charge_stored(
    order: OrderPlaced,
    tx: &mut Tx<Postgres>,
    id: MessageId,
) -> sqlx::Result<()> {
    charge(order, tx, id).await
}

impl Service {
    /// Runs one replica on PostgreSQL until `stop`, in its own process.
    pub(crate) async fn serve(self, config: &Config, pool: Pool<Postgres>, stop: impl Future) {
        match self.builder(pool.clone()) {
            Some(builder) => self.run_replica(config, builder, stop).await,
            None => self.serve_failing(config, pool, stop).await,
        }
    }

    /// Returns `None` for the failing handler.
    fn builder(self, pool: Pool<Postgres>) -> Option<InboxBuilder<Postgres>> {
        Some(self.mail.register(match self.mode {
            Mode::Inline => Inbox::builder(pool).register(charge::handler()),
            Mode::Stored => Inbox::builder(pool).register(charge_stored::handler()),
            Mode::Failing => return None,
        }))
    }

    /// Runs one replica with the failing handler, on any database.
    pub(crate) async fn serve_failing<Db: Failing>(
        self,
        config: &Config,
        pool: Pool<Db>,
        stop: impl Future,
    ) {
        let builder =
            Db::register_failing(Inbox::builder(pool).retry(quick_retries()), config.slot);
        self.run_replica(config, builder, stop).await;
    }

    async fn run_replica<Db: Failing>(
        self,
        config: &Config,
        builder: InboxBuilder<Db>,
        stop: impl Future,
    ) {
        let builder = builder.source("orders", self.setup.source(&config.queues[0]));
        let inbox = builder.build().await.expect("failed to build the inbox");
        let monitor = inbox.monitor();
        tokio::spawn(async move {
            eventually(READY, || async { monitor.health().is_ready() }).await;
            say(format_args!("{READY}"));
        });
        inbox.run_until(async { drop(stop.await) }).await;
    }

    /// Returns the first columns of its row in the table.
    fn describe(self) -> String {
        let (broker, queue) = (self.setup.broker().name(), self.setup.describe());
        let mode = match self.mode {
            Mode::Inline => "inline",
            Mode::Stored => "stored",
            Mode::Failing => "inline, failing",
        };
        format!("{broker} | {queue} | {mode}")
    }
}

/// Deploys each service on these brokers.
pub(crate) async fn run(options: &Options, brokers: &[Broker]) -> ExitCode {
    let mut rng = Rng::with_seed(options.seed);
    let mut code = ExitCode::SUCCESS;
    let mut summary = "| broker | longest wait |\n|---|---:|".to_owned();
    println!(
        "| broker | queue | mode | database | messages | out of order | lost | doubled | longest wait |\n\
         |---|---|---|---|---:|---:|---:|---:|---:|"
    );
    for &broker in brokers {
        let mut longest = Duration::ZERO;
        for setup in Setup::ALL.into_iter().filter(|it| it.broker() == broker) {
            for (service, engine) in setup.services() {
                let (log, rng) = (&options.log, &mut rng);
                let (wait, is_good) = match engine {
                    Engine::Postgres => Box::pin(deploy::<Postgres>(service, log, rng)).await,
                    Engine::MySql => Box::pin(deploy::<MySql>(service, log, rng)).await,
                    Engine::Sqlite => Box::pin(deploy::<Sqlite>(service, log, rng)).await,
                };
                longest = longest.max(wait);
                if !is_good {
                    code = ExitCode::FAILURE;
                }
            }
        }
        let note = if longest > GOAL {
            ", over the goal"
        } else {
            ""
        };
        summary += &format!("\n| {} | {longest:.1?}{note} |", broker.name());
    }
    println!("\n{summary}\n\nThe goal for the longest wait is {GOAL:?}.");
    code
}

/// Deploys one service. Returns the wait that counts toward the goal, and whether the service passed.
async fn deploy<Db: Failing>(service: Service, log: &str, rng: &mut Rng) -> (Duration, bool) {
    let mut run = Run::<Db>::new(service, log).await;
    run.deploy(rng).await;
    (run.wait_for_goal(), run.judge().await)
}

/// The deploys of one service.
struct Run<Db: Failing> {
    service: Service,
    sandbox: Sandbox<Db>,
    config: Config,
    publisher: Box<dyn Publisher>,
    /// The number of the last order.
    published: i64,
    /// The number of the last order that the second consumer may miss, once it has been added.
    covered_after: Option<i64>,
    /// The longest time from a stop until its whole backlog had taken effect.
    longest_wait: Duration,
}

impl<Db: Failing> Run<Db> {
    async fn new(service: Service, log: &str) -> Self {
        let (sandbox, queue) = tokio::join!(Db::fresh(3), service.setup.create_queue());
        // Only on MariaDB does a consumer process need the fake clock to connect.
        if Db::ENGINE == Engine::MySql {
            Db::install_clock(&sandbox.pool).await;
        }
        let (role, publisher) = (Role::Replica(service), queue.publisher());
        Self {
            config: Config::new(Db::ENGINE, role, &sandbox.url, vec![queue], log),
            service,
            sandbox,
            publisher,
            published: 0,
            covered_after: None,
            longest_wait: Duration::ZERO,
        }
    }

    async fn start(&self, slot: usize) -> Consumer {
        let program = std::env::current_exe().expect("failed to find this executable");
        let config = Config {
            role: Role::Replica(self.service),
            slot,
            seed: fastrand::u64(..),
            ..self.config.clone()
        };
        let mut replica = Consumer::start(program, &config);
        replica.until(READY).await;
        replica
    }

    async fn deploy(&mut self, rng: &mut Rng) {
        let mut replicas = Vec::new();
        for slot in 0..REPLICAS {
            replicas.push(self.start(slot).await);
        }
        let has_mail = self.service.mode != Mode::Failing;
        if has_mail {
            self.sandbox.run(mail::TABLE).await;
        }
        for turn in 0..DEPLOYS.len() * REPLICAS {
            self.service.mail = DEPLOYS[turn / REPLICAS];
            let (old, slot) = (replicas.remove(0), turn % REPLICAS);
            let starts_first = turn.is_multiple_of(2);
            if starts_first {
                replicas.push(self.start(slot).await);
                self.covered_after.get_or_insert(self.published);
                // The stop comes at any point of the rebalance that this has caused.
                sleep(Duration::from_millis(rng.u64(..1_500))).await;
            }
            let lock = self.pile_up().await;
            let replacing = async {
                old.stop().await;
                if !starts_first {
                    replicas.push(self.start(slot).await);
                }
            };
            let ((), wait) = tokio::join!(replacing, self.work_off(lock));
            self.longest_wait = self.longest_wait.max(wait);
            if wait >= LIMIT {
                break;
            }
        }
        // The row of a parked message can outlast its commit.
        until(|| (), || async { waiting(&self.sandbox).await == 0 }).await;
        if has_mail {
            self.until_mailed().await;
        }
        futures_util::future::join_all(replicas.into_iter().map(Consumer::stop)).await;
        if has_mail {
            self.rename().await;
        }
    }

    /// Follows "Renaming a consumer". Messages arrive again as soon as the old name has stopped.
    async fn rename(&mut self) {
        Db::run(&self.pile_up().await, Db::UNLOCK).await;
        self.service.mail = Mail::Renamed;
        let pool = sqlx::PgPool::connect_lazy(&self.sandbox.url).expect("not a URL");
        let source = self.service.setup.source(&self.config.queues[0]);
        let renamed = self
            .service
            .builder(pool)
            .expect("no second consumer")
            .source("orders", source);
        let refused = renamed
            .build()
            .await
            .expect_err("the rename was not refused");
        inbox_guarantees::accept_ids(&self.sandbox.admin().await, &refused).await;
        let replica = self.start(0).await;
        until(
            || (),
            || async { ordered::finished(&self.sandbox).await >= self.published },
        )
        .await;
        self.until_mailed().await;
        replica.stop().await;
    }

    async fn mail_faults(&self) -> mail::Faults {
        match self
            .covered_after
            .filter(|_| self.service.mode != Mode::Failing)
        {
            Some(after) => mail::judge(&self.sandbox, after, self.published).await,
            None => mail::Faults::default(),
        }
    }

    async fn until_mailed(&self) {
        until(
            || (),
            || async { self.mail_faults().await.lost == 0 && waiting(&self.sandbox).await == 0 },
        )
        .await;
    }

    /// Publishes a backlog, which nobody can store or charge until the returned pool's only connection unlocks.
    async fn pile_up(&mut self) -> Pool<Db> {
        let lock = self.sandbox.another_pool(1).await;
        Db::run(&lock, Db::LOCK).await;
        let destination = self.config.queues[0].destination();
        for _ in 0..BACKLOG / KEYS {
            // A batch has one message for each key, because a publisher need not keep the order within a batch.
            let batch = Vec::from_iter((1..=KEYS).map(|n| order(self.published + n)));
            for confirm in self.publisher.publish_all(&destination, &batch).await {
                confirm.expect("not published");
            }
            self.published += KEYS;
        }
        lock
    }

    /// Releases the backlog once the stop has begun, and returns the time until all of it has taken effect.
    async fn work_off(&self, lock: Pool<Db>) -> Duration {
        let (began, mut time_limit) = (Instant::now(), TimeLimit::new(LIMIT));
        sleep(Duration::from_millis(100)).await;
        Db::run(&lock, Db::UNLOCK).await;
        while ordered::finished(&self.sandbox).await < self.published && time_limit.has_time_left()
        {
            sleep(Duration::from_millis(50)).await;
        }
        began.elapsed()
    }

    /// Leaves out the failing handler, whose wait includes its retry delays.
    fn wait_for_goal(&self) -> Duration {
        match self.service.mode {
            Mode::Inline | Mode::Stored => self.longest_wait,
            Mode::Failing => Duration::ZERO,
        }
    }

    /// Prints the service's row. Returns `true` if each order was charged once, and in order where that is promised.
    async fn judge(self) -> bool {
        let is_failing = self.service.mode == Mode::Failing;
        let mut verdict = ordered::judge(&self.sandbox, self.published, is_failing).await;
        let mut faults = self.mail_faults().await;
        let out_of_order = if self.service.setup.is_ordered() {
            (verdict.overtaken.len() as i64 + faults.out_of_order).to_string()
        } else {
            faults.out_of_order = 0;
            verdict.overtaken.clear();
            "not promised".to_owned()
        };
        let name = format!("{} | {}", self.service.describe(), Db::ENGINE.name());
        verdict.print_violations(&name);
        println!(
            "| {name} | {} | {out_of_order} | {} | {} | {:.1?} |",
            self.published,
            verdict.lost.len() as i64 + faults.lost,
            verdict.doubled.len() as i64 + faults.doubled,
            self.longest_wait
        );
        let is_good = verdict.is_good() && faults == mail::Faults::default();
        keep_log_if(
            !is_good || self.wait_for_goal() > GOAL,
            &self.config.log_file,
        );
        is_good
    }
}

fn keep_log_if(is_needed: bool, log: &Path) {
    if is_needed {
        eprintln!("  help: the replicas' log is in {}", log.display());
    } else {
        let _ = std::fs::remove_file(log);
    }
}
