//! sqlxmq, which completes a job in the transaction of its effect.

use std::fs;
use std::sync::Arc;

use sqlx08::{Executor as _, PgPool};
use sqlxmq::{CurrentJob, JobBuilder, JobRunnerOptions};
use tokio::sync::{Semaphore, mpsc};

use crate::run::{Job, Result, Run, TOGETHER, booked, pool};

/// A bulk version of the statement that `JobBuilder::spawn` sends.
const ADD: &str = "SELECT mq_insert(array_agg(\
    (gen_random_uuid(), '0 s', 4, '30 s', '', '', NULL, false, 'charge', NULL, job)::mq_new_t)) \
    FROM unnest($1::bytea[]) AS job";

async fn charge(mut current: CurrentJob, run: &Run, turns: &Semaphore) -> Result<()> {
    let _turn = turns.acquire().await?;
    let job: Job = serde_json::from_slice(current.raw_bytes().unwrap_or_default())?;
    let tx = booked!(sqlx08, run, current.pool(), job);
    current.complete_with_transaction(tx).await?;
    run.count_commit();
    Ok(())
}

pub async fn measure(run: &'static Run) -> Result<()> {
    let url = format!("{}&options[search_path]=sqlxmq,public", run.url);
    let pool = pool!(sqlx08, run, &url);
    migrate(&pool).await?;
    // sqlxmq fetches only as many jobs as it may start, so allow many and limit the concurrency separately.
    let turns = Arc::new(Semaphore::new(run.concurrency));
    let (fail, mut failures) = mpsc::unbounded_channel();
    let _runner = JobRunnerOptions::new(&pool, move |current| {
        let (turns, fail) = (Arc::clone(&turns), fail.clone());
        tokio::spawn(async move {
            let charged = charge(current, run, &turns).await;
            charged.or_else(|error| fail.send(error))
        });
    })
    .set_concurrency(4 * run.concurrency, 4 * run.concurrency + TOGETHER)
    .set_keep_alive(false)
    .run()
    .await?;
    run.feed(failures.recv(), async |jobs| {
        if let [job] = jobs {
            let job = serde_json::to_vec(job)?;
            JobBuilder::new("charge")
                .set_raw_bytes(&job)
                .spawn(&pool)
                .await?;
            return Ok(());
        }
        let jobs = jobs.iter().map(serde_json::to_vec);
        let jobs = jobs.collect::<serde_json::Result<Vec<_>>>()?;
        sqlx08::query(ADD).bind(jobs).execute(&pool).await?;
        Ok(())
    })
    .await
}

/// sqlxmq ships its migrations only as files in its source package.
async fn migrate(pool: &PgPool) -> Result<()> {
    let folder = std::env::var("SQLXMQ_MIGRATIONS")
        .map_err(|_| "SQLXMQ_MIGRATIONS is not set: run `tests/bench/run`")?;
    let mut files = fs::read_dir(folder)?
        .map(|entry| Ok(entry?.path()))
        .collect::<Result<Vec<_>>>()?;
    files.retain(|file| file.to_string_lossy().ends_with(".up.sql"));
    files.sort();
    pool.execute("DROP SCHEMA IF EXISTS sqlxmq CASCADE; CREATE SCHEMA sqlxmq")
        .await?;
    for file in files {
        pool.execute(fs::read_to_string(file)?.as_str()).await?;
    }
    Ok(())
}
