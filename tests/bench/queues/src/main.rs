//! Runs one job queue once, on behalf of the benchmark.
//!
//! Reads a [`Run`] as JSON and recreates the queue's tables. Prints `started` before enqueuing the first job, and
//! `done` after the last effect is committed. The benchmark measures the time between the two and checks the effects.

mod on_apalis;
mod on_dbos;
mod on_graphile;
mod on_river;
mod on_sqlxmq;
mod run;

use run::{Result, Run};

#[tokio::main]
async fn main() -> Result<()> {
    let run: &Run = Box::leak(serde_json::from_reader(std::io::stdin().lock())?);
    match run.queue.as_str() {
        "apalis-postgres" => on_apalis::measure(run).await,
        "dbos" => on_dbos::measure(run).await,
        "graphile_worker" => on_graphile::measure(run).await,
        "riverqueue" => on_river::measure(run).await,
        "sqlxmq" => on_sqlxmq::measure(run).await,
        other => Err(format!("there is no queue `{other}`").into()),
    }
}
