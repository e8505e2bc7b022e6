//! DBOS, with one workflow for each message: an instant step, and then a step that applies the message.

use dbos::{Config, DBOS, RunOptions, step};
use sqlx::{Executor as _, PgPool};

use crate::run::{Job, Result, Run, booked, pool};

pub async fn measure(run: &'static Run) -> Result<()> {
    let pool = pool!(sqlx, run, &run.url);
    pool.execute("DROP SCHEMA IF EXISTS dbos CASCADE").await?;

    let mut config = Config::new("bench", &run.url);
    config.app_version = Some("1".to_owned());
    let engine = DBOS::new(config);
    let charge = engine.register_workflow("charge", move |job: Job| {
        let pool = pool.clone();
        async move {
            step("call", || async { dbos::Result::<_>::Ok(1) }).await?;
            step("book", || async {
                book(run, &pool, &job)
                    .await
                    .expect("the job was not applied");
                dbos::Result::<_>::Ok(())
            })
            .await
        }
    })?;
    engine.launch().await?;
    // A workflow runs in the process that starts it, so there is no worker to watch.
    run.feed(std::future::pending::<()>(), async |jobs| {
        for job in jobs {
            let options = RunOptions {
                workflow_id: Some(&job.id),
                ..RunOptions::default()
            };
            charge.run_with(job.clone(), options).await?;
            run.count_commit();
        }
        Ok(())
    })
    .await
}

/// A step cannot commit with its checkpoint, so it needs the claim to take effect only once.
async fn book(run: &Run, pool: &PgPool, job: &Job) -> Result<()> {
    Ok(booked!(sqlx, run, pool, job).commit().await?)
}
