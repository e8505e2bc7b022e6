//! Runs one job queue once, on behalf of the benchmark.
//!
//! Reads a [`Run`] as a line of JSON and recreates the queue's tables. Each further line has the jobs of one turn.
//! Prints `started` before enqueuing a turn's first job, and `done` after its last effect is committed. The benchmark
//! measures the time between the two and checks the effects.

mod on_apalis;
mod on_dbos;
mod on_graphile;
mod on_river;
mod on_sqlxmq;
mod run;

use run::{Result, Run, read_line};

#[tokio::main]
async fn main() -> Result<()> {
    let run: &Run = Box::leak(read_line().await?.ok_or("there is no input")?);
    match run.queue.as_str() {
        "apalis-postgres" => on_apalis::measure(run).await,
        "dbos" => on_dbos::measure(run).await,
        "graphile_worker" => on_graphile::measure(run).await,
        "riverqueue" => on_river::measure(run).await,
        "sqlxmq" => on_sqlxmq::measure(run).await,
        other => Err(format!("there is no queue `{other}`").into()),
    }
}
