//! Measures new claims at each table size. Every run has its own process, so that its peak memory can be compared.

use std::process::Stdio;
use std::time::{Duration, SystemTime};

use serde::{Deserialize, Serialize};
use sqlx::PgPool;
use tokio::process::Command;
use tokio::sync::mpsc::unbounded_channel;
use tokio::sync::oneshot;

use super::consumer::{self, Layout, SPACING};
use super::line::WorkersEnd;
use super::table::Table;
use super::{COMMAND, Options, size_name};
use crate::database::Database;
use crate::results::Spread;
use crate::stopwatch::{Pid, Stopwatch, bytes_in};
use crate::{Result, progress};

/// The environment variable that passes a [`Job`] to a child process.
pub(super) const JOB: &str = "INBOX_BENCH_GROWTH_JOB";

const MAX_UNACKED: usize = 256;

/// Smaller tables are refilled before each run, because the runs would change their size too much.
const REFILL_BELOW: i64 = 1_000_000;

#[derive(Debug, Serialize, Deserialize)]
struct Job {
    database: String,
    layout: Layout,
    claims: usize,
    first_created_at: SystemTime,
    server: u32,
}

/// The measurements of one run. CPU time, WAL and pages are per claim.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(super) struct Run {
    pub(super) per_second: f64,
    pub(super) server_micros: f64,
    pub(super) wal_bytes: f64,
    pub(super) pages: f64,
    pub(super) row_bytes: f64,
    pub(super) memory_mib: f64,
}

/// The runs of one layout at one size, by round.
#[derive(Debug)]
pub(super) struct Sample {
    pub(super) layout: Layout,
    pub(super) rows: i64,
    pub(super) runs: Vec<Run>,
}

impl Sample {
    pub(super) fn spread(&self, value: impl Fn(&Run) -> f64) -> Spread {
        Spread::of(self.runs.iter().map(value))
    }

    /// Returns the throughput relative to `base`, computed within each round.
    pub(super) fn ratio(&self, base: &Self) -> Spread {
        let rounds = self.runs.iter().zip(&base.runs);
        Spread::of(rounds.map(|(run, base)| run.per_second / base.per_second))
    }
}

/// The samples of the unpartitioned and of the partitioned layout. Each list starts with the empty table.
pub(super) type Layouts = [Vec<Sample>; 2];

pub(super) async fn measure(server: &mut Database, options: &Options) -> Result<Layouts> {
    progress::tell(format_args!("Filling the tables"));
    let mut cases = Vec::new();
    for layout in [Layout::Unpartitioned, Layout::Partitioned] {
        for &rows in &options.sizes {
            let database = format!("growth_{}_{rows}", layout.name());
            let table = Table::create(server, database, layout, SystemTime::now()).await?;
            let runs = Vec::new();
            cases.push((table, Sample { layout, rows, runs }));
        }
    }
    let fills = cases.iter().map(|(table, sample)| table.fill(sample.rows));
    futures_util::future::try_join_all(fills).await?;
    for (table, _) in &cases {
        table.warm_up().await?;
    }

    progress::tell(format_args!("New claims"));
    for round in 0..options.rounds {
        for place in 0..cases.len() {
            let index = (round + place) % cases.len();
            let (table, sample) = &mut cases[index];
            let run = run(server, table, sample.rows, options.claims, round).await?;
            progress::tell(format_args!(
                "  round {} of {}, {}, {}: {:.0}/s, {:.0} WAL bytes, {:.2} pages",
                round + 1,
                options.rounds,
                sample.layout.name(),
                size_name(sample.rows),
                run.per_second,
                run.wal_bytes,
                run.pages
            ));
            sample.runs.push(run);
        }
    }
    let mut unpartitioned = Vec::from_iter(cases.into_iter().map(|(_, sample)| sample));
    let partitioned = unpartitioned.split_off(options.sizes.len());
    Ok([unpartitioned, partitioned])
}

async fn run(
    server: &mut Database,
    table: &Table,
    prefilled: i64,
    claims: usize,
    round: usize,
) -> Result<Run> {
    let earlier_claims = if prefilled < REFILL_BELOW {
        table.fill(prefilled).await?;
        0
    } else {
        round * claims
    };
    let job = Job {
        database: table.database.clone(),
        layout: table.layout,
        claims,
        // These times follow all existing rows, and stay in their partition even if the benchmark runs past midnight.
        first_created_at: table.start
            + Duration::from_mins(1)
            + SPACING * u32::try_from(earlier_claims)?,
        server: server.server().0,
    };
    let before = table.statistics().await?;
    server.checkpoint().await?;
    let child = Command::new(std::env::current_exe()?)
        .arg(COMMAND)
        .env(JOB, serde_json::to_string(&job)?)
        .stdout(Stdio::piped())
        .kill_on_drop(true)
        .spawn()?;
    let output = child.wait_with_output().await?;
    if !output.status.success() {
        return Err(format!("the run on {} failed", table.database).into());
    }
    let after = table.statistics().await?;
    // The count can also include the trial claims of `build()`.
    let inserts = after.inserts - before.inserts;
    if inserts < i64::try_from(claims)? {
        return Err(format!("only {inserts} of {claims} claims reached {}", table.name).into());
    }
    Ok(Run {
        pages: (after.pages - before.pages) as f64 / claims as f64,
        row_bytes: after.bytes as f64 / (prefilled as f64 + (earlier_claims + claims) as f64),
        ..serde_json::from_slice(&output.stdout)?
    })
}

/// Runs a job in the child process, and prints its [`Run`].
pub(super) async fn work(job: &str) -> Result<()> {
    let job: Job = serde_json::from_str(job)?;
    let pool = consumer::pool(&job.database).await?;
    let (sender, messages) = unbounded_channel();
    let (acks, mut acked) = unbounded_channel();
    let inbox = consumer::inbox(&pool, job.layout, WorkersEnd { messages, acks }).await?;
    let (stop, stopped) = oneshot::channel::<()>();

    let wal_before = wal_position(&pool).await?;
    let stopwatch = Stopwatch::start(Some(Pid(job.server)))?;
    let running = tokio::spawn(inbox.run_until(async {
        let _ = stopped.await;
    }));
    // A task avoids waking the main thread for every ack. It returns the sender to keep the source open.
    let feeding = tokio::spawn(async move {
        for number in 0..job.claims + MAX_UNACKED {
            if number >= MAX_UNACKED {
                acked.recv().await.ok_or("the consumer ended")?;
            }
            if number < job.claims {
                let created_at = job.first_created_at + SPACING * u32::try_from(number)?;
                sender.send(consumer::message(created_at)?)?;
            }
        }
        Result::Ok(sender)
    });
    let fed = tokio::time::timeout(Duration::from_mins(5), feeding).await;
    let _sender = fed.map_err(|_| "the inbox did not ack every message")???;
    let taken = stopwatch.stop(job.claims)?;
    let wal = wal_position(&pool).await? - wal_before;
    drop(stop);
    running.await?;
    pool.close().await;

    let run = Run {
        per_second: taken.per_second(),
        server_micros: taken.server.unwrap_or_default().as_secs_f64() * 1e6 / job.claims as f64,
        wal_bytes: wal / job.claims as f64,
        memory_mib: bytes_in("/proc/self/status", "VmHWM:")? / f64::from(1 << 20),
        ..Run::default()
    };
    println!("{}", serde_json::to_string(&run)?);
    Ok(())
}

async fn wal_position(pool: &PgPool) -> Result<f64> {
    let position = "SELECT pg_wal_lsn_diff(pg_current_wal_insert_lsn(), '0/0')::float8";
    Ok(sqlx::query_scalar(position).fetch_one(pool).await?)
}
