//! River, with unique jobs that complete in the handler's transaction.

use std::time::Duration;

use riverqueue::migrate::PostgresMigrator;
use riverqueue::{Client, JobArgs, QueueConfig, WorkContext, WorkOutcome, Workers};
use serde::{Deserialize, Serialize};
use sqlx::Executor as _;

use crate::run::{Job, OrderPlaced, Result, Run, booked, pool};

/// River fetches no more jobs than it has free workers. These workers wait for the pool, as a prefetch would.
const IN_FLIGHT: usize = 64;

#[derive(Clone, Debug, Deserialize, JobArgs, Serialize)]
#[river(kind = "charge", unique(by_args))]
struct Charge {
    #[river(unique)]
    id: String,
    order: OrderPlaced,
}

pub async fn measure(run: &'static Run) -> Result<()> {
    let pool = pool!(sqlx, run, &run.url);
    pool.execute(sqlx::raw_sql(
        "DROP TABLE IF EXISTS river_job, river_leader, river_migration, river_queue, river_notification, \
         river_client_queue, river_client CASCADE; DROP TYPE IF EXISTS river_job_state CASCADE",
    ))
    .await?;
    PostgresMigrator::new(pool.clone()).migrate_up().await?;

    let (mut workers, handlers) = (Workers::new(), pool.clone());
    workers.add_fn(move |context: WorkContext, job: riverqueue::Job<Charge>| {
        let pool = handlers.clone();
        async move {
            let mut tx = booked!(sqlx, run, pool, job.args);
            context.job_complete_tx(&mut tx).await?;
            tx.commit().await?;
            run.count_commit();
            Result::Ok(WorkOutcome::Complete)
        }
    })?;
    let queue = QueueConfig::new(IN_FLIGHT).with_fetch_cooldown(Duration::from_millis(1));
    let client = Client::builder(pool)
        .workers(workers)
        .queue("default", queue)
        .build()?;
    let mut running = client.start()?;
    run.feed(running.wait(), async |jobs| {
        let jobs = jobs.iter().cloned();
        let charges = jobs.map(|Job { id, order }| Charge { id, order });
        client.insert_many(charges).await?;
        Ok(())
    })
    .await
}
