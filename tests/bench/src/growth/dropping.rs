//! Measures how long claims wait while the purge drops a large partition.

use std::cell::Cell;
use std::time::{Duration, Instant, SystemTime};

use futures_util::future::try_join_all;
use inbox_runtime::admin::{Admin, Filter, Operator};
use inbox_runtime::schema::Tables;
use inbox_runtime::{HandlerError, State, Tx, inbox_handler};
use sqlx::{Executor as _, Postgres};
use tokio::sync::{oneshot, watch};
use tokio::time::sleep;

use super::Options;
use super::consumer::{self, Layout, WORKERS};
use super::latencies::Latencies;
use super::line::Line;
use super::table::Table;
use crate::database::Database;
use crate::workload::OrderPlaced;
use crate::{Result, progress};

/// An age within the default retention, and a statement that makes a partition of that age expire.
const AGE: Duration = Duration::from_hours(14 * 24);
const EXPIRE: &str = "UPDATE inbox_consumers SET processed_retention_secs = 13 * 86400";

/// Reports when the claim has returned.
#[inbox_handler(consumer = "bench", created_at = "header:created-at")]
async fn record_claim(
    _order: OrderPlaced,
    _tx: &mut Tx<Postgres>,
    State(claimed_at): State<watch::Sender<Instant>>,
) -> std::result::Result<(), HandlerError> {
    claimed_at.send_replace(Instant::now());
    Ok(())
}

/// The claims around one purge.
#[derive(Debug)]
pub(super) struct Window {
    pub(super) purge: Duration,
    pub(super) claims: usize,
    /// The longest time from a delivery to the start of its handler.
    pub(super) longest_claim_millis: f64,
    /// The times from delivery to ack.
    latencies: Latencies,
}

impl Window {
    pub(super) fn millis(&self, percentile: usize) -> f64 {
        self.latencies.percentile(percentile) / 1e3
    }
}

#[derive(Debug)]
pub(super) struct Round {
    /// The purge has nothing to drop.
    pub(super) baseline: Window,
    pub(super) dropping: Window,
}

pub(super) async fn measure(server: &mut Database, options: &Options) -> Result<Vec<Round>> {
    progress::tell(format_args!("Dropping a partition"));
    let mut tables = Vec::new();
    for number in 0..options.drops {
        let (database, time) = (format!("growth_drop_{number}"), SystemTime::now() - AGE);
        tables.push(Table::create(server, database, Layout::Partitioned, time).await?);
    }
    try_join_all(tables.iter().map(|table| table.fill(options.dropped_rows))).await?;
    let mut rounds = Vec::new();
    for table in &tables {
        server.checkpoint().await?;
        let round = round(server, table).await?;
        progress::tell(format_args!(
            "  round {} of {}: longest wait {:.1} ms, and {:.1} ms without a drop",
            rounds.len() + 1,
            options.drops,
            round.dropping.millis(100),
            round.baseline.millis(100)
        ));
        rounds.push(round);
    }
    Ok(rounds)
}

async fn round(server: &mut Database, table: &Table) -> Result<Round> {
    const WARM_UP: usize = 20;
    let pool = consumer::pool(&table.database).await?;
    let admin = Admin::open(pool.clone(), &Tables::default())
        .await?
        .as_operator("benchmark");
    let (mut lines, mut inboxes) = (Vec::new(), Vec::new());
    // With one message per inbox at a time, no latency includes time in a queue.
    for _ in 0..WORKERS {
        let (mut line, source) = Line::new();
        let (notify, claimed_at) = watch::channel(Instant::now());
        let inbox = consumer::builder(&pool, Layout::Partitioned, source)
            .register(record_claim::handler())
            .state(notify)
            .concurrency(1)
            .build()
            .await?;
        let (stop, stopped) = oneshot::channel::<()>();
        let running = tokio::spawn(inbox.run_until(async {
            let _ = stopped.await;
        }));
        for _ in 0..WARM_UP {
            line.send(consumer::message(SystemTime::now())?).await?;
        }
        lines.push((line, claimed_at));
        inboxes.push((stop, running));
    }
    let exists = || {
        sqlx::query_scalar::<_, bool>("SELECT to_regclass($1) IS NOT NULL")
            .bind(&table.name)
            .fetch_one(&pool)
    };

    let baseline = window(server, &admin, &mut lines).await?;
    let existed = exists().await?;
    pool.execute(EXPIRE).await?;
    let dropping = window(server, &admin, &mut lines).await?;
    if !existed || exists().await? {
        return Err(format!("the second purge did not drop {}", table.name).into());
    }
    let sent = WORKERS * WARM_UP + baseline.claims + dropping.claims;
    let claims: i64 = sqlx::query_scalar("SELECT count(*) FROM inbox_partitioned_claims")
        .fetch_one(&pool)
        .await?;
    if claims != i64::try_from(sent)? {
        return Err(format!("{sent} messages left {claims} claims").into());
    }

    for (stop, running) in inboxes {
        drop(stop);
        running.await?;
    }
    pool.close().await;
    Ok(Round { baseline, dropping })
}

/// Sends messages during a purge and the next checkpoint, which removes the last files of a dropped table.
async fn window(
    server: &mut Database,
    admin: &Admin<Postgres, Operator>,
    lines: &mut [(Line, watch::Receiver<Instant>)],
) -> Result<Window> {
    let is_over = &Cell::new(false);
    let longest_claim = &Cell::new(Duration::ZERO);
    let purging = async {
        sleep(Duration::from_millis(200)).await;
        let started = Instant::now();
        admin.purge(&Filter::new().all_consumers(), |_| {}).await?;
        let purge = started.elapsed();
        server.checkpoint().await?;
        sleep(Duration::from_secs(3)).await;
        is_over.set(true);
        Result::Ok(purge)
    };
    let sending = try_join_all(lines.iter_mut().map(|(line, claimed_at)| async move {
        let mut micros = Vec::new();
        while !is_over.get() {
            let sent = Instant::now();
            let latency = line.send(consumer::message(SystemTime::now())?).await?;
            longest_claim.update(|longest| longest.max(*claimed_at.borrow() - sent));
            micros.push(latency.as_secs_f64() * 1e6);
            sleep(Duration::from_millis(1)).await;
        }
        Result::Ok(micros)
    }));
    let (purge, micros) = tokio::try_join!(purging, sending)?;
    let micros = micros.concat();
    Ok(Window {
        purge,
        claims: micros.len(),
        longest_claim_millis: longest_claim.get().as_secs_f64() * 1e3,
        latencies: Latencies::of(micros),
    })
}
