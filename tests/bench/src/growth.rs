//! Measures how the cost of a claim, and of idle processes, changes as the tables grow. `docs/growth.md` explains the
//! measurements.

mod claims;
mod consumer;
mod dropping;
mod idle;
mod latencies;
mod line;
mod plot;
mod report;
mod table;

use std::path::Path;
use std::process::ExitCode;
use std::time::Duration;

use crate::Result;
use crate::database::Database;
use crate::options::within;
use crate::stopwatch::bytes_in;
use report::Report;

/// The first argument, which selects this benchmark.
pub(crate) const COMMAND: &str = "--growth";

#[derive(Debug)]
struct Options {
    /// The numbers of rows, in ascending order from 0.
    sizes: Vec<i64>,
    /// The number of claims in one run.
    claims: usize,
    rounds: usize,
    dropped_rows: i64,
    drops: usize,
    /// How long idle processes are watched.
    idle: Duration,
    write_docs: bool,
}

impl Options {
    fn from_arguments(arguments: &[String]) -> Result<Self> {
        let quick = arguments.iter().any(|argument| argument == "--quick");
        let mut options = Self {
            sizes: vec![0, 100_000, if quick { 1_000_000 } else { 10_000_000 }],
            claims: if quick { 5_000 } else { 10_000 },
            rounds: if quick { 1 } else { 7 },
            dropped_rows: if quick { 500_000 } else { 5_000_000 },
            drops: if quick { 1 } else { 3 },
            idle: Duration::from_mins(if quick { 1 } else { 2 }),
            write_docs: false,
        };
        let mut arguments = arguments.iter();
        while let Some(name) = arguments.next() {
            let mut value = || arguments.next().ok_or(format!("{name} needs a value"));
            match name.as_str() {
                "--quick" => {}
                "--large" => options.sizes.push(50_000_000),
                "--rounds" => options.rounds = within(name, value()?, 1, 100)?,
                "--write-docs" => options.write_docs = true,
                _ => {
                    let known = "--quick, --large, --rounds N, --write-docs";
                    return Err(format!("unknown option `{name}`\n  help: {known}").into());
                }
            }
        }
        options.sizes.dedup();
        Ok(options)
    }
}

pub(crate) async fn main() -> ExitCode {
    let ended = match std::env::var(claims::JOB) {
        Ok(job) => claims::work(&job).await,
        Err(_) => bench().await,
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
    let options = Options::from_arguments(&Vec::from_iter(std::env::args().skip(2)))?;
    let mut server = Database::create().await?;
    let report = Report {
        version: server.version().to_owned(),
        cores: std::thread::available_parallelism()?.get(),
        memory: bytes_in("/proc/meminfo", "MemTotal:")?,
        idle: idle::measure(&mut server, options.idle).await?,
        drops: dropping::measure(&mut server, &options).await?,
        layouts: claims::measure(&mut server, &options).await?,
        options,
    };
    let text = report.markdown();
    print!("{text}");
    if report.options.write_docs {
        let folder = Path::new(concat!(env!("CARGO_MANIFEST_DIR"), "/../../docs"));
        std::fs::write(folder.join("growth.md"), text)?;
        std::fs::write(folder.join("growth.svg"), plot::svg(&report.layouts))?;
    }
    Ok(())
}

/// Formats a number of rows, which is a multiple of 1,000.
fn size_name(rows: i64) -> String {
    match rows {
        0 => "empty".to_owned(),
        1_000_000.. => format!("{} million", rows as f64 / 1e6),
        _ => format!("{},000", rows / 1_000),
    }
}
