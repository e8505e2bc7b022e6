//! Compares the framework with hand-written code that does the same work.
//!
//! `tests/bench/run` starts durable servers, runs this program and stops them. Tables go to stdout and progress goes to
//! stderr. `docs/benchmark.md` explains the measurements.

mod brokers;
mod by_hand;
mod chart;
mod cpu;
mod database;
mod document;
mod framework;
mod growth;
mod idle;
mod latencies;
mod line;
mod messages;
mod network;
mod options;
mod outbox;
mod pgbench;
mod preloaded;
mod progress;
mod results;
mod sqlite;
mod stopwatch;
mod stored;
mod variant;
mod webhooks;
mod workload;

use std::process::ExitCode;

use database::{Database, Path};
use document::Document;
use options::{Options, Part};
use stored::{backlog, end_to_end, wake_up};
use variant::Variant;
use workload::Work;

pub(crate) type Result<T> = std::result::Result<T, Box<dyn std::error::Error + Send + Sync>>;

#[tokio::main]
async fn main() -> ExitCode {
    if std::env::args().nth(1).as_deref() == Some(growth::COMMAND) {
        return growth::main().await;
    }
    let options = match Options::from_arguments(std::env::args().skip(1)) {
        Ok(options) => options,
        Err(problem) => {
            eprintln!("error: {problem}");
            return ExitCode::from(2);
        }
    };
    let ended = match std::env::var(wake_up::WORK_FOR) {
        Ok(url) => wake_up::work_for(&url).await,
        Err(_) => bench(&options).await,
    };
    match ended {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("error: {error}");
            ExitCode::FAILURE
        }
    }
}

async fn bench(options: &Options) -> Result<()> {
    let mut database = Database::create().await?;
    let mut paths = Vec::new();
    paths.extend(options.direct.then_some(Path::Direct));
    paths.extend(options.delayed.then_some(Path::Delayed));
    let mut document = Document::default();
    conditions(&mut document, &database, options, &paths).await?;

    if options.has(Part::Messages) {
        document.section(
            "New messages",
            "- **Held connection:** each worker keeps its connection instead of taking one from the pool for every\n  \
             message.\n\
             - **Set-based:** each statement handles many messages, and rows are locked in sorted order.\n\
             - **Shared transactions:** several messages commit together. Unless messages are ordered by the rows\n  \
             that they change, these transactions meet each other's locks. One that does is rolled back, and its\n  \
             messages run one by one.",
        );
        let mut variants = Variant::NEW_MESSAGES.to_vec();
        if options.memory_broker {
            variants.push(Variant::FrameworkOnMemoryBroker);
        }
        for (path, concurrency) in each(&paths, &options.concurrency) {
            let table =
                messages::new_ones(&mut database, options, path, concurrency, &variants).await?;
            document.table(&table);
            if concurrency == options.main_concurrency() {
                document.chart(path, concurrency, table);
            }
        }
    }
    if options.has(Part::Duplicates) {
        document.section(
            "Duplicates only",
            "Every message has already been processed. The hand-written loop begins a transaction, tries to claim\n\
             the message and rolls back. The framework also compares the payload with that of the first delivery.",
        );
        for (path, concurrency) in each(&paths, &[options.main_concurrency()]) {
            let table = messages::duplicates(&mut database, options, path, concurrency).await?;
            document.table(&table);
        }
    }
    if options.has(Part::Sqlite) {
        document.section(
            "SQLite",
            "The database is a file in WAL mode. There is one worker, because SQLite allows only one writer.",
        );
        document.table(&sqlite::table(options).await?);
    }
    if options.has(Part::Idle) {
        document.section(
            "Latency when idle",
            "Measures the time from delivery to ack. Single messages go alternately to the framework and to the\n\
             hand-written loop, with a pause after each. A framework worker releases its connection after five idle\n\
             seconds, so the tables with the long pause include the cost of acquiring one.",
        );
        for path in &paths {
            for table in idle::tables(&mut database, options, *path).await? {
                document.table(&table);
            }
        }
    }
    if options.has(Part::Brokers) {
        document.section(
            "From a broker to PostgreSQL",
            "Each variant consumes a backlog of durable messages, timed from the first ack to the last. The broker\n\
             must have none left afterward. In the hand-written Kafka consumer, each worker reads its own partition\n\
             and commits the offset asynchronously after every message.",
        );
        document.table(&brokers::table::<brokers::RabbitMq>(&mut database, options).await?);
        document.table(&brokers::table::<brokers::Kafka>(&mut database, options).await?);
        document.table(&brokers::table::<brokers::Nats>(&mut database, options).await?);
        document.table(&brokers::table::<brokers::Redis>(&mut database, options).await?);
        document.table(&brokers::table::<brokers::Sqs>(&mut database, options).await?);
        document.table(&brokers::lag(&mut database, options.rounds).await?);
    }
    if options.has(Part::Stored) {
        document.section("Stored mode and job queues", end_to_end::ABOUT);
        for path in &paths {
            document.table(&end_to_end::table(&mut database, options, *path).await?);
        }
        document.section("Latency in stored mode", wake_up::ABOUT);
        for path in &paths {
            document.table(&wake_up::table(&mut database, options, *path).await?);
        }
    }
    if options.has(Part::Webhooks) {
        document.section("Webhooks", webhooks::ABOUT);
        for path in &paths {
            let (rates, latencies) = webhooks::tables(&mut database, options, *path).await?;
            document.table(&rates);
            document.table(&latencies);
        }
    }
    if options.has(Part::Outbox) {
        document.section("Outbox", outbox::ABOUT);
        for path in &paths {
            document.table(&outbox::handlers::table(&mut database, options, *path).await?);
            document.table(&outbox::backlog::table(&mut database, options, *path).await?);
            document.table(&outbox::idle::table(&mut database, options, *path).await?);
        }
    }
    if options.has(Part::Backlog) {
        document.section("Stored mode with a large backlog", backlog::ABOUT);
        for shape in [backlog::Shape::Even, backlog::Shape::Skewed] {
            document.table(&backlog::table(&mut database, options, shape).await?);
        }
    }
    if options.has(Part::Cpu) {
        document.section("Server CPU time", cpu::ABOUT);
        for (path, concurrency) in each(&paths, &options.concurrency) {
            document.table(&cpu::table(&mut database, options, path, concurrency).await?);
        }
    }
    if options.write_docs {
        document.write(options.has_all_parts())?;
    }
    Ok(())
}

fn each(paths: &[Path], concurrency: &[usize]) -> impl Iterator<Item = (Path, usize)> {
    paths
        .iter()
        .flat_map(|path| concurrency.iter().map(|workers| (*path, *workers)))
}

/// Records the conditions of the run, including the overhead of the benchmark's own source.
async fn conditions(
    document: &mut Document,
    database: &Database,
    options: &Options,
    paths: &[Path],
) -> Result<()> {
    let cores = std::thread::available_parallelism()?;
    document.condition(format!(
        "PostgreSQL {} with `fsync` and `synchronous_commit` on; {cores} cores shared by clients and servers.",
        database.version()
    ));
    document.condition(format!(
        "{} rounds; one run of the baseline takes about {} s.",
        options.rounds, options.seconds
    ));
    for path in paths {
        document.condition(format!(
            "{}: `SELECT 1` takes {:.3} ms (median of 500).",
            path.name(),
            database.round_trip(*path).await?.as_secs_f64() * 1e3
        ));
    }
    for (name, memory_broker) in [("in memory", false), ("in-memory broker", true)] {
        if memory_broker && !options.memory_broker {
            continue;
        }
        let taken = framework::source_alone(memory_broker, &Work::of(20_000)?).await?;
        document.condition(format!(
            "The benchmark's source ({name}) alone delivers {:.0} messages/s, with {:.1} allocations per message.",
            taken.per_second(),
            taken.allocations.unwrap_or_default() as f64 / taken.messages as f64
        ));
    }
    Ok(())
}
