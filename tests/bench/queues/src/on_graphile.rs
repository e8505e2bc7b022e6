//! graphile_worker, with its local queue and with completions in batches.

use std::time::Duration;

use graphile_worker::{
    IntoTaskHandlerResult, JobSpec, LocalQueueConfig, TaskHandler, WorkerContext, WorkerOptions,
};
use sqlx::Executor as _;

use crate::run::{Job, Result, Run, TOGETHER, booked, pool};

impl TaskHandler for Job {
    const IDENTIFIER: &'static str = "charge";

    async fn run(self, context: WorkerContext) -> impl IntoTaskHandlerResult {
        let run = context.get_ext::<&Run>().ok_or("the run is missing")?;
        booked!(sqlx, run, context.pg_pool(), self).commit().await?;
        run.count_commit();
        Result::Ok(())
    }
}

pub async fn measure(run: &'static Run) -> Result<()> {
    let pool = pool!(sqlx, run, &run.url);
    pool.execute("DROP SCHEMA IF EXISTS graphile_worker CASCADE")
        .await?;
    let worker = WorkerOptions::default()
        .pg_pool(pool)
        .concurrency(run.concurrency)
        .local_queue(LocalQueueConfig::default().with_size(TOGETHER))
        .complete_job_batch_delay(Duration::from_millis(5))
        .listen_os_shutdown_signals(false)
        .add_extension(run)
        .define_job::<Job>()
        .init()
        .await?;
    let (utils, spec) = (worker.create_utils(), JobSpec::default());
    run.feed(worker.run(), async |jobs| {
        if let [job] = jobs {
            utils.add_job(job.clone(), spec.clone()).await?;
            return Ok(());
        }
        let jobs: Vec<_> = jobs.iter().map(|job| (job.clone(), &spec)).collect();
        utils.add_jobs(&jobs).await?;
        Ok(())
    })
    .await
}
