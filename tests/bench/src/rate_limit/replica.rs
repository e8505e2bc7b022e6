//! A child process whose handler calls the provider. It runs from the first byte of its input to the end of it.

use std::net::SocketAddr;
use std::process::Stdio;

use inbox_runtime::config::Rate;
use inbox_runtime::{HandlerError, Inbox, MessageId, State, Steps, inbox_handler};
use serde::{Deserialize, Serialize};
use sqlx::Postgres;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::process::{Child, Command};

use super::provider::{LIMIT, Quota, call};
use crate::database::{DATABASE, address};
use crate::framework::{POOL, SOURCE};
use crate::ledger::postgres::charge;
use crate::preloaded::Preloaded;
use crate::workload::{OrderPlaced, Work};
use crate::{Result, ledger};

/// If this variable holds a [`Job`], the program runs as a replica.
pub(crate) const JOB: &str = "INBOX_BENCH_REPLICA_JOB";

#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub(super) struct Job {
    pub(super) provider: SocketAddr,
    pub(super) quota: Quota,
    /// The number of messages in this replica's own source.
    pub(super) messages: usize,
    /// The number of calls that each message makes.
    pub(super) calls: u32,
}

pub(super) struct Replica(Child);

impl Replica {
    /// Starts a process, and waits until it is ready to [run](Self::run).
    pub(super) async fn start(job: &Job) -> Result<Self> {
        let mut child = Command::new(std::env::current_exe()?)
            .env(JOB, serde_json::to_string(job)?)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .kill_on_drop(true)
            .spawn()?;
        child.stdout.as_mut().ok_or("no output")?.read_u8().await?;
        Ok(Self(child))
    }

    pub(super) async fn run(&mut self) -> Result<()> {
        Ok(self.0.stdin.as_mut().ok_or("no input")?.write_u8(0).await?)
    }

    /// Waits for a graceful stop, which `wait` requests by closing the input.
    pub(super) async fn stop(mut self) -> Result<()> {
        let status = self.0.wait().await?;
        status
            .success()
            .then_some(())
            .ok_or(format!("a replica failed: {status}").into())
    }

    pub(super) async fn kill(mut self) -> Result<()> {
        Ok(self.0.kill().await?)
    }
}

/// Runs as a replica.
pub(crate) async fn work(job: &str) -> Result<()> {
    let job: Job = serde_json::from_str(job)?;
    let (source, messages, mut input) = (
        Preloaded::new(),
        Work::of(job.messages)?,
        tokio::io::stdin(),
    );
    println!("ready");
    input.read_u8().await?;
    let pool =
        ledger::connect::<Postgres>(address("POSTGRES_URL")?.database(DATABASE), POOL).await?;
    let inbox = Inbox::builder(pool)
        .source(SOURCE, source.clone())
        .rate_limit(LIMIT, Rate::new(job.quota.calls, job.quota.period()))
        .register(calling::handler())
        .state(job);
    let inbox = inbox.build().await?;
    tokio::spawn(async move { source.deliver(messages).await });
    inbox.run_until(async { _ = input.read_u8().await }).await;
    Ok(())
}

#[inbox_handler(consumer = "bench")]
async fn calling(
    order: OrderPlaced,
    steps: Steps<Postgres>,
    id: MessageId,
    State(job): State<Job>,
) -> std::result::Result<(), HandlerError> {
    let key = u32::try_from(order.account)?.checked_rem(job.quota.keys);
    let (text, limited) = (key.map(|it| it.to_string()), steps.limited(LIMIT));
    let limited = text.as_ref().map_or(limited, |it| limited.key(it));
    for number in 0..job.calls {
        let name = format!("call-{number}");
        limited
            .run(&name, |_| call(job.provider, key.unwrap_or(0)))
            .await?;
    }
    let mut tx = steps.begin().await;
    Ok(charge(order, &mut tx, id).await?)
}
