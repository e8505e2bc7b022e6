//! apalis-postgres, which fetches and completes jobs in batches.

use std::time::Duration;

use apalis::prelude::*;
use apalis_postgres::queries::push_tasks;
use apalis_postgres::{Config, PostgresStorage};
use sqlx::{Executor as _, PgPool};

use crate::run::{Job, Result, Run, TOGETHER, booked, pool};

const QUEUE: &str = "orders";

async fn charge(job: Job, run: Data<&'static Run>, pool: Data<PgPool>) -> Result<()> {
    booked!(sqlx, run, pool, job).commit().await?;
    run.count_commit();
    Ok(())
}

pub async fn measure(run: &'static Run) -> Result<()> {
    let pool = pool!(sqlx, run, &run.url);
    pool.execute("DROP SCHEMA IF EXISTS apalis CASCADE").await?;
    PostgresStorage::setup(&pool).await?;
    let config = Config::default()
        .queue(QUEUE)
        .batch_size(TOGETHER)
        .lock_tasks(false);
    // Listening would cost a notification for each job.
    let backend = PostgresStorage::<Job>::new(&pool)
        .with_config(config)
        .poll_with_interval(Duration::from_millis(5));
    let worker = WorkerBuilder::new("bench")
        .backend(backend)
        .data(run)
        .data(pool.clone())
        .concurrency(run.concurrency)
        .parallelize(tokio::spawn)
        .build(charge);
    run.feed(worker.run(), async |jobs| {
        let tasks = jobs
            .iter()
            .map(|job| Ok(TaskBuilder::new(serde_json::to_vec(job)?).build()))
            .collect::<Result<_>>()?;
        let mut conn = pool.acquire().await?;
        Ok(push_tasks(&mut *conn, QUEUE, tasks).await?)
    })
    .await
}
