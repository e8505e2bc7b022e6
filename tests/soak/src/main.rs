//! Kills processes and servers at random while messages are handled, and then accounts for every message.
//!
//! Each message must have taken effect exactly once, or have exactly one dead letter. See `tests/soak/run --help`.

#![allow(clippy::unwrap_used, clippy::expect_used)] // Any failure must fail the run.

mod broker;
mod calls;
mod chain;
mod citus;
mod clusters;
mod consume;
mod counts;
mod database;
mod deploys;
mod erasure;
mod failover;
mod fleet;
mod mail;
mod message;
mod operator;
mod options;
mod ordered;
mod outages;
mod pair;
mod pooler;
mod producer;
mod progress;
mod rollover;
mod run;
mod servers;
mod services;
mod table;
mod tally;
mod verdict;
mod world;

use std::process::ExitCode;

use sqlx::{MySql, Postgres, Sqlite};

use crate::database::Engine;
use crate::options::{Options, Scenario};
use crate::run::Report;

fn main() -> ExitCode {
    let mut arguments = std::env::args().skip(1).peekable();
    // A consumer process gets its configuration as a single JSON argument.
    if let Some(config) = arguments.next_if(|argument| argument.starts_with('{')) {
        return match consume::consume(&config) {
            Ok(()) => ExitCode::SUCCESS,
            Err(error) => failed(&*error),
        };
    }
    let options = match Options::from_arguments(arguments) {
        Ok(options) => options,
        Err(problem) => return failed(&problem),
    };
    let runtime = match tokio::runtime::Runtime::new() {
        Ok(runtime) => runtime,
        Err(error) => return failed(&error),
    };
    println!("seed {}", options.seed);
    match options.scenario {
        Scenario::Erasure(only) => runtime.block_on(erasure::run(&options, only)),
        Scenario::Failovers(failovers) => runtime.block_on(failover::run(&options, failovers)),
        Scenario::Clusters(chosen) => runtime.block_on(clusters::run(&options, chosen)),
        Scenario::Deploys(brokers) => runtime.block_on(deploys::run(&options, brokers)),
        Scenario::Outages(brokers) => runtime.block_on(outages::run(&options, brokers)),
        Scenario::Rollovers(rollovers) => runtime.block_on(rollover::run(&options, rollovers)),
        Scenario::Citus(messages) => runtime.block_on(citus::kills::run(&options, messages)),
        Scenario::CitusCosts => runtime.block_on(citus::costs::run()),
        Scenario::Faults => runtime.block_on(all(options)),
    }
}

fn failed(why: &(impl std::fmt::Display + ?Sized)) -> ExitCode {
    eprintln!("error: {why}");
    ExitCode::from(2)
}

async fn all(options: Options) -> ExitCode {
    let mut reports: Vec<Report> = Vec::new();
    for engine in &options.databases {
        let running = tokio::spawn({
            let options = options.clone();
            let engine = *engine;
            async move {
                match engine {
                    Engine::Postgres => Box::pin(run::run::<Postgres>(&options)).await,
                    Engine::MySql => Box::pin(run::run::<MySql>(&options)).await,
                    Engine::Sqlite => Box::pin(run::run::<Sqlite>(&options)).await,
                }
            }
        });
        match running.await {
            Ok(report) => reports.push(report),
            Err(panic) => {
                eprintln!("error: the run on {} panicked: {panic}", engine.name());
                eprintln!("  help: to repeat it, run {}", options.repeat(*engine));
                return ExitCode::FAILURE;
            }
        }
    }
    println!("\n{}", table::of(&reports));
    let mut code = ExitCode::SUCCESS;
    for report in reports.iter().filter(|report| !report.verdict.is_good()) {
        eprintln!(
            "error: the run on {} found violations",
            report.engine.name()
        );
        if let Some(log) = &report.log_file {
            eprintln!("  help: the consumers' log is in {}", log.display());
        }
        eprintln!(
            "  help: to repeat it, run {}",
            options.repeat(report.engine)
        );
        code = ExitCode::FAILURE;
    }
    code
}
