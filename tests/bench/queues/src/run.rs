//! The parts that all queues share: the jobs, the workload, the pool, and the start and end of a run.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use futures_util::{TryStreamExt as _, stream};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use tokio::sync::Notify;

pub type Result<T> = std::result::Result<T, Box<dyn std::error::Error + Send + Sync>>;

/// How many jobs are added, and fetched, with one statement.
pub const TOGETHER: usize = 100;

/// Time for a worker to register and start listening. It is not measured.
const SETTLING: Duration = Duration::from_millis(100);

#[derive(Debug, Deserialize)]
pub struct Run {
    pub queue: String,
    pub url: String,
    pub concurrency: usize,
    /// Whether the handler claims the message first, like the hand-written loop.
    pub claims: bool,
    /// Whether jobs are enqueued one by one, as a consumer receives them. There is one enqueuing task per handler.
    pub one_by_one: bool,
    /// How many jobs of this turn have not committed yet.
    #[serde(skip)]
    remaining: AtomicUsize,
    #[serde(skip)]
    done: Notify,
}

#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Job {
    pub id: String,
    pub order: OrderPlaced,
}

#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct OrderPlaced {
    pub account: i64,
    pub amount: i64,
    note: String,
}

/// Parses the next line of the input, if there is one.
pub async fn read_line<T: DeserializeOwned>() -> Result<Option<T>> {
    let line = tokio::task::spawn_blocking(|| std::io::stdin().lines().next());
    match line.await? {
        Some(line) => Ok(Some(serde_json::from_str(&line?)?)),
        None => Ok(None),
    }
}

impl Run {
    /// Adds each turn's jobs while `worker` runs, and waits for their effects.
    pub async fn feed(
        &self,
        worker: impl Future<Output = impl std::fmt::Debug>,
        add: impl AsyncFn(&[Job]) -> Result<()>,
    ) -> Result<()> {
        let feeding = async {
            tokio::time::sleep(SETTLING).await;
            let (together, tasks) = if self.one_by_one {
                (1, self.concurrency)
            } else {
                (TOGETHER, 1)
            };
            while let Some(jobs) = read_line::<Vec<Job>>().await? {
                self.remaining.store(jobs.len(), Ordering::Relaxed);
                println!("started");
                stream::iter(jobs.chunks(together).map(Ok))
                    .try_for_each_concurrent(tasks, |jobs| add(jobs))
                    .await?;
                self.done.notified().await;
                println!("done");
            }
            Ok(())
        };
        tokio::select! {
            fed = feeding => fed,
            ended = worker => Err(format!("the worker ended: {ended:?}").into()),
        }
    }

    pub fn count_commit(&self) {
        if self.remaining.fetch_sub(1, Ordering::Relaxed) == 1 {
            self.done.notify_one();
        }
    }
}

/// Opens a pool, with the given version of sqlx, that never makes a queue wait. It does not ping connections, and each
/// handler and enqueuing task has a spare connection while its first is being returned.
macro_rules! pool {
    ($sqlx:ident, $run:expr, $url:expr) => {{
        let tasks = u32::try_from($run.concurrency)? * if $run.one_by_one { 2 } else { 1 };
        let connections = 2 * tasks + 4;
        $sqlx::postgres::PgPoolOptions::new()
            .min_connections(connections)
            .max_connections(connections)
            .test_before_acquire(false)
            .connect($url)
            .await?
    }};
}
pub(crate) use pool;

/// Applies one job in a transaction of the given version of sqlx, and returns it uncommitted.
macro_rules! booked {
    ($sqlx:ident, $run:expr, $pool:expr, $job:expr) => {{
        let mut tx = $pool.begin().await?;
        let claim = "INSERT INTO inbox_processed_messages (message_id, consumer_name) VALUES ($1, 'bench') \
                     ON CONFLICT DO NOTHING";
        let is_new = !$run.claims || {
            let claimed = $sqlx::query(claim).bind(&$job.id).execute(&mut *tx).await?;
            claimed.rows_affected() == 1
        };
        if is_new {
            $sqlx::query("INSERT INTO ledger (account, amount, msg_id) VALUES ($1, $2, $3)")
                .bind($job.order.account)
                .bind($job.order.amount)
                .bind(&$job.id)
                .execute(&mut *tx)
                .await?;
            $sqlx::query("UPDATE accounts SET balance = balance + $1 WHERE id = $2")
                .bind($job.order.amount)
                .bind($job.order.account)
                .execute(&mut *tx)
                .await?;
        }
        tx
    }};
}
pub(crate) use booked;
