//! Measures the latency from delivery to ack on an idle consumer.
//!
//! The framework and the hand-written loop both run throughout, each on its own channel. They alternately receive one
//! message, followed by a pause.

use std::time::{Duration, Instant};

use sqlx::PgPool;
use tokio::sync::oneshot;
use tokio::task::JoinHandle;

use crate::database::{Database, Path};
use crate::latencies::{Latencies, Table};
use crate::line::{Line, OneByOne, WorkersEnd};
use crate::options::Options;
use crate::workload::{Work, read};
use crate::{Result, by_hand, framework, progress};

/// The framework's default number of workers.
const WORKERS: usize = 4;

/// Long enough for an idle worker of the framework to release its connection.
const LONG_PAUSE: Duration = Duration::from_millis(5_500);
const SHORT_PAUSE: Duration = Duration::from_millis(5);

pub(crate) async fn tables(
    database: &mut Database,
    options: &Options,
    path: Path,
) -> Result<Vec<Table<2>>> {
    let (short, long) = if options.quick { (150, 2) } else { (500, 4) };
    let mut tables = Vec::new();
    for (pause, rounds, messages) in [(SHORT_PAUSE, options.rounds, short), (LONG_PAUSE, 1, long)] {
        let title = format!(
            "Single messages, {}, one every {} ms",
            path.name(),
            pause.as_millis()
        );
        progress::tell(format_args!("{title}"));
        let mut table = Table {
            title,
            base: "by hand",
            names: ["by hand, pool", "framework"],
            rounds: Vec::new(),
        };
        for round in 1..=rounds {
            progress::tell(format_args!("  round {round} of {rounds}"));
            table
                .rounds
                .push(round_of(database, path, pause, messages).await?);
        }
        tables.push(table);
    }
    Ok(tables)
}

async fn round_of(
    database: &mut Database,
    path: Path,
    pause: Duration,
    messages: usize,
) -> Result<[Latencies; 2]> {
    // Skip the first messages, which prepare the statements.
    const WARM_UP: usize = 2 * WORKERS;
    database.empty().await?;
    let connections = u32::try_from(WORKERS)? + 1;
    let work = Work::of(2 * (messages + WARM_UP))?;
    let pools = [
        database.pool(path, connections).await?,
        database.pool(path, connections).await?,
    ];
    let (mut by_hand, worker) = Line::new();
    let by_hand_runs = run_by_hand(&pools[0], worker);
    let (mut ours, worker) = Line::new();
    let source = OneByOne::of(worker);
    let inbox = framework::inbox(&pools[1], source, WORKERS, 1)
        .build()
        .await?;
    let (stop, stopped) = oneshot::channel::<()>();
    let running = tokio::spawn(inbox.run_until(async {
        let _ = stopped.await;
    }));

    let mut micros = [Vec::new(), Vec::new()];
    let mut done = 0;
    while let [one, other] = work.take_together(2) {
        // Alternate which variant runs first.
        for index in [done % 2, (done + 1) % 2] {
            let pause = if done < WARM_UP { SHORT_PAUSE } else { pause };
            tokio::time::sleep(pause).await;
            let message = if index == 0 { one } else { other }.clone();
            let latency = match index {
                0 => by_hand.send(message).await?,
                _ => ours.send(message).await?,
            };
            if done >= WARM_UP {
                micros[index].push(latency.as_secs_f64() * 1e6);
            }
        }
        done += 1;
    }
    drop(stop);
    running.await?;
    drop(by_hand);
    by_hand_runs.await??;
    for pool in pools {
        pool.close().await;
    }
    database.check(work.count()).await?;
    Ok(micros.map(Latencies::of))
}

/// Runs the hand-written loop, taking a connection from the pool for each message.
fn run_by_hand(pool: &PgPool, mut end: WorkersEnd) -> JoinHandle<Result<()>> {
    let pool = pool.clone();
    tokio::spawn(async move {
        while let Some(message) = end.messages.recv().await {
            let (id, order) = read(&message)?;
            by_hand::process(&pool, id, &order).await?;
            end.acks.send(Instant::now())?;
        }
        Ok(())
    })
}
