//! Measures slow calls and a Kafka backlog. The inbox runs in a child process, so that the peak memory is its own.

use std::cell::OnceCell;
use std::rc::Rc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use inbox_runtime::brokers::Publisher as _;
use inbox_runtime::brokers::kafka::Kafka as Cluster;
use inbox_runtime::{Envelope, HandlerError, MessageId, Steps, Tx, inbox_handler};
use serde::{Deserialize, Serialize};
use sqlx::Postgres;
use tokio::process::Command;
use tokio::time::sleep;

use crate::brokers::{Broker as _, Kafka};
use crate::database::{DATABASE, Database, address};
use crate::document::{Part, Row};
use crate::framework::{self, POOL, SOURCE, until};
use crate::ledger::postgres::charge;
use crate::options::{Options, variable};
use crate::preloaded::Preloaded;
use crate::results::{Spread, in_time};
use crate::stopwatch::bytes_in;
use crate::workload::{ACCOUNTS, CONSUMER, OrderPlaced, Work};
use crate::{Result, ledger, progress};

/// If this variable holds a [`Job`], the program runs as the child process.
pub(crate) const JOB: &str = "INBOX_BENCH_MEMORY_JOB";

const ABOUT_CALLS: &str = "\
The handler waits 200 ms in a step before its transaction. The inbox has a pool of ten connections to PostgreSQL on
loopback. Memory is the peak resident size of the whole process, including up to 10,000 messages in its source.

Each figure is the median of at most three rounds. The ratio compares each round with the median speed of `calls-9`.";

const ABOUT_BACKLOG: &str = "\
An inbox with the default settings reads a backlog for 15 seconds, with a handler that takes 200 ms. Memory is the peak
resident size of the whole process.";

const DELAY: Duration = Duration::from_millis(200);
const READING: Duration = Duration::from_secs(15);
const TIME_LIMIT: Duration = Duration::from_secs(45);

/// The calls that a pool of ten would allow if each held a connection.
const FEW_CALLS: usize = 9;

/// Limits the rounds with slow calls, each of which takes several seconds.
const MAX_CALL_ROUNDS: usize = 3;

const PARTITIONS: usize = 48;
const RECORDS_PER_PARTITION: usize = 500;
const RECORD_BYTES: usize = 20_000;

/// The number of running handlers, and its peak, which shows whether the limit on calls was reached.
static IN_FLIGHT: AtomicUsize = AtomicUsize::new(0);
static PEAK_IN_FLIGHT: AtomicUsize = AtomicUsize::new(0);

#[derive(Debug, Serialize, Deserialize)]
enum Job {
    Calls { in_flight: usize },
    Backlog { topic: String },
}

#[derive(Debug, Serialize, Deserialize)]
struct Report {
    per_second: f64,
    peak_in_flight: usize,
    megabytes: f64,
}

/// The figures of a row with slow calls, over its rounds.
struct Calls {
    per_second: Spread,
    peak_in_flight: Spread,
    megabytes: Spread,
}

impl Calls {
    async fn measure(database: &Database, options: &Options, in_flight: usize) -> Result<Self> {
        let mut reports: Vec<Report> = Vec::new();
        for _ in 0..options.rounds.min(MAX_CALL_ROUNDS) {
            reports.push(in_child(database, Job::Calls { in_flight }).await?);
        }
        let spread = |value: fn(&Report) -> f64| Spread::of(reports.iter().map(value));
        Ok(Self {
            per_second: spread(|report| report.per_second),
            peak_in_flight: spread(|report| report.peak_in_flight as f64),
            megabytes: spread(|report| report.megabytes),
        })
    }
}

pub(crate) fn calls<'a>(database: &'a Database, options: &'a Options) -> Part<'a> {
    let baseline = Rc::new(OnceCell::<f64>::new());
    let row = |name, description, in_flight| {
        let baseline = Rc::clone(&baseline);
        Row::new(name, description, async move {
            let run = |in_flight| Calls::measure(database, options, in_flight);
            let calls = run(in_flight).await?;
            let few = match baseline.get() {
                Some(&few) => few,
                None if in_flight == FEW_CALLS => calls.per_second.median,
                None => run(FEW_CALLS).await?.per_second.median,
            };
            let ratio = calls.per_second.relative_to(*baseline.get_or_init(|| few));
            Ok(format!(
                "{:.0} | {:.0} | {ratio} | {:.0} MB",
                calls.peak_in_flight.median, calls.per_second.median, calls.megabytes.median
            ))
        })
    };
    Part {
        name: "calls",
        title: "Slow external calls",
        about: ABOUT_CALLS,
        columns:
            "`calls_in_flight` | peak of running handlers | messages/s | relative to 9 | memory"
                .to_owned(),
        rows: vec![
            row("calls-9", "9", FEW_CALLS),
            row("calls-200", "200", 200),
            row("calls-1000", "1,000", 1_000),
        ],
    }
}

pub(crate) fn backlog(database: &Database) -> Part<'_> {
    let cells = async move {
        let mut kafka = Kafka::connect(variable(Kafka::VARIABLE)?).await?;
        kafka.make_topic(PARTITIONS).await?;
        fill(&kafka).await?;
        progress::tell(format_args!("  published the backlog"));
        let topic = kafka.topic().to_owned();
        let report = in_child(database, Job::Backlog { topic }).await;
        kafka.delete_topic().await?;
        Ok(format!("{:.0} MB", report?.megabytes))
    };
    Part {
        name: "memory",
        title: "Memory with a backlog",
        about: ABOUT_BACKLOG,
        columns: "backlog | memory".to_owned(),
        rows: vec![Row::new(
            "kafka-backlog",
            "48 Kafka partitions, each with about 500 records of 20 kB",
            cells,
        )],
    }
}

async fn fill(kafka: &Kafka) -> Result<()> {
    let publisher = kafka.publisher();
    let mut random = fastrand::Rng::new();
    let mut record = || {
        let order = OrderPlaced {
            account: random.i64(0..ACCOUNTS),
            amount: 1,
            // Random, so that compression cannot hide the size.
            note: (0..RECORD_BYTES).map(|_| random.alphanumeric()).collect(),
        };
        // Distinct keys spread the records evenly over the partitions.
        let id = format!("{:032x}", random.u128(..));
        Ok(Envelope::new(serde_json::to_vec(&order)?)
            .id(id.clone())
            .key(id))
    };
    for _ in 0..PARTITIONS {
        let records = (0..RECORDS_PER_PARTITION).map(|_| record());
        let records = records.collect::<Result<Vec<_>>>()?;
        for confirm in publisher.publish_all(kafka.topic(), &records).await {
            confirm?;
        }
    }
    Ok(())
}

async fn in_child(database: &Database, job: Job) -> Result<Report> {
    database.empty().await?;
    let output = Command::new(std::env::current_exe()?)
        .env(JOB, serde_json::to_string(&job)?)
        .kill_on_drop(true)
        .output()
        .await?;
    if !output.status.success() {
        let error = String::from_utf8_lossy(&output.stderr);
        return Err(format!(
            "the child process failed ({}): {}",
            output.status,
            error.trim()
        )
        .into());
    }
    Ok(serde_json::from_slice(&output.stdout)?)
}

/// Runs as the child process, and prints a [`Report`].
pub(crate) async fn work(job: &str) -> Result<()> {
    let job: Job = serde_json::from_str(job)?;
    let pool =
        ledger::connect::<Postgres>(address("POSTGRES_URL")?.database(DATABASE), POOL).await?;
    let source = Preloaded::new();
    let builder = match &job {
        Job::Calls { in_flight } => framework::builder(&pool)
            .source(SOURCE, source.clone())
            .register(calling::handler())
            .calls_in_flight(CONSUMER, *in_flight),
        Job::Backlog { topic } => {
            let cluster = Cluster::new(variable("KAFKA_BROKERS")?);
            framework::builder(&pool)
                .source(SOURCE, cluster.topic(topic).group(topic))
                .register(slow::handler())
        }
    };
    let inbox = builder.build().await?;
    let monitor = inbox.monitor();
    let messages = match job {
        Job::Calls { in_flight } => Some(Work::of((20 * in_flight).min(10_000))?),
        Job::Backlog { .. } => None,
    };
    let delivered = messages.as_deref().map(Work::count);
    let measuring = async {
        let started = Instant::now();
        if let Some(messages) = messages {
            source.deliver(messages).await;
        } else {
            until(|| monitor.total().processed > 0).await;
            sleep(READING).await;
        }
        Ok(Report {
            per_second: monitor.total().processed as f64 / started.elapsed().as_secs_f64(),
            peak_in_flight: PEAK_IN_FLIGHT.load(Ordering::Relaxed),
            megabytes: bytes_in("/proc/self/status", "VmHWM:")? / 1e6,
        })
    };
    let report = framework::run(inbox, &pool, in_time(TIME_LIMIT, measuring)).await?;
    let expected = delivered.unwrap_or(usize::try_from(monitor.total().processed)?);
    ledger::check(&pool, expected, expected).await?;
    println!("{}", serde_json::to_string(&report)?);
    Ok(())
}

#[inbox_handler(consumer = "bench")]
async fn calling(
    order: OrderPlaced,
    steps: Steps<Postgres>,
    id: MessageId,
) -> std::result::Result<(), HandlerError> {
    let others = IN_FLIGHT.fetch_add(1, Ordering::Relaxed);
    PEAK_IN_FLIGHT.fetch_max(others + 1, Ordering::Relaxed);
    let call = |key| async move {
        sleep(DELAY).await;
        Ok::<String, HandlerError>(key)
    };
    steps.run("call", call).await?;
    let mut tx = steps.begin().await;
    charge(order, &mut tx, id).await?;
    IN_FLIGHT.fetch_sub(1, Ordering::Relaxed);
    Ok(())
}

#[inbox_handler(consumer = "bench")]
async fn slow(order: OrderPlaced, tx: &mut Tx<Postgres>, id: MessageId) -> sqlx::Result<()> {
    sleep(DELAY).await;
    charge(order, tx, id).await
}
