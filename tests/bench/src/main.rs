//! Compares the framework with hand-written code that does the same work.
//!
//! `tests/bench/run` starts durable servers, runs this program and stops them. Tables go to stdout and progress goes to
//! stderr. `docs/benchmark.md` explains the measurements.

mod brokers;
mod database;
mod document;
mod drivers;
mod framework;
mod growth;
mod handlers;
mod incidents;
mod ledger;
mod memory;
mod network;
mod options;
mod outage;
mod payloads;
mod preloaded;
mod program;
mod progress;
mod queues;
mod quiet;
mod rate_limit;
mod results;
mod snapshots;
mod stopwatch;
mod svg;
mod workload;

use std::process::ExitCode;

use database::{Database, Path};
use document::{Document, Part};
use options::Options;

pub(crate) type Result<T> = std::result::Result<T, Box<dyn std::error::Error + Send + Sync>>;

const PAGE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../docs/benchmark.md");
const PLOT: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../docs/snapshot.svg");

#[tokio::main]
async fn main() -> ExitCode {
    if std::env::args().nth(1).as_deref() == Some(growth::COMMAND) {
        return growth::main().await;
    }
    let ended = match [memory::JOB, rate_limit::JOB].map(std::env::var) {
        [Ok(job), _] => memory::work(&job).await,
        [_, Ok(job)] => rate_limit::work(&job).await,
        _ => bench().await,
    };
    match ended {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("error: {error}");
            ExitCode::FAILURE
        }
    }
}

async fn bench() -> Result<()> {
    let options = Options::from_arguments(std::env::args().skip(1))?;
    let database = Database::create().await?;
    let curves = snapshots::Curves::default();
    let parts = [
        handlers::part(&database, &options),
        payloads::part(&database, &options),
        incidents::part(&database, &options),
        outage::part(&database, &options),
        quiet::part(&database, &options),
        memory::calls(&database, &options),
        rate_limit::part(&database),
        memory::backlog(&database),
        brokers::part(&database, &options),
        queues::part(&database, &options),
        snapshots::part(&database, &options, &curves),
        drivers::part(&database, &options),
    ];
    let names = Vec::from_iter(parts.iter().flat_map(Part::names));
    if let Some(unknown) = options
        .only
        .iter()
        .find(|name| !names.contains(&name.as_str()))
    {
        return Err(format!(
            "--only {unknown}: the parts and rows are {}",
            names.join(", ")
        )
        .into());
    }
    let conditions = conditions(&database, &options).await?;
    print!("{conditions}");

    let previous = std::fs::read_to_string(PAGE).unwrap_or_default();
    let mut document = Document::default();
    for part in parts {
        document.measure(part, &options, &previous).await;
    }
    if options.write_docs {
        std::fs::write(PAGE, document.page(&conditions))?;
        match curves.svg() {
            Some(svg) => std::fs::write(PLOT, svg)?,
            None => progress::tell(format_args!(
                "kept the plot, which needs all rows of `snapshots`"
            )),
        }
    }
    document.result()
}

async fn conditions(database: &Database, options: &Options) -> Result<String> {
    let millis = async |path| Result::Ok(database.round_trip(path).await?.as_secs_f64() * 1e3);
    Ok(format!(
        "- PostgreSQL {}, and {} cores that clients and servers share.\n\
         - {} rounds, with turns of about {} s ({:.1} s for the outbox, brokers, job queues and other drivers).\n\
         - `SELECT 1` takes {:.2} ms on loopback, and {:.2} ms when delayed.\n",
        database.version(),
        std::thread::available_parallelism()?,
        options.rounds,
        options.seconds,
        options.long_seconds(),
        millis(Path::Direct).await?,
        millis(Path::Delayed).await?,
    ))
}
