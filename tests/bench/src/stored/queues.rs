//! Starts and times the program in `queues/`, which runs a job queue.

use std::process::Stdio;

use serde_json::json;
use sqlx::ConnectOptions as _;
use tokio::io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::process::Command;

use crate::Result;
use crate::stopwatch::{Pid, Stopwatch, Taken, family_time};
use crate::variant::Setting;
use crate::workload::read;

/// How a queue is used.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Usage {
    /// Each job is enqueued separately.
    OneByOne,
    /// Many jobs are enqueued with one statement.
    InBulk,
    /// In bulk, and the handler claims each message first.
    Claiming,
}

pub(super) async fn run(setting: &Setting, queue: &str, usage: Usage) -> Result<Taken> {
    let program = std::env::var("INBOX_BENCH_QUEUES")
        .map_err(|_| "INBOX_BENCH_QUEUES is not set: run `tests/bench/run`")?;
    let messages = setting.work.messages().iter();
    let jobs = messages
        .map(|message| read(message).map(|(id, order)| json!({ "id": id, "order": order })))
        .collect::<Result<Vec<_>>>()?;
    let run = json!({
        "queue": queue,
        "url": setting.place.to_url_lossy().as_str(),
        "concurrency": setting.concurrency,
        "claims": usage == Usage::Claiming,
        "one_by_one": usage == Usage::OneByOne,
        "jobs": jobs,
    });
    let mut process = Command::new(&program)
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .kill_on_drop(true)
        .spawn()
        .map_err(|error| format!("{program}: {error}"))?;
    let client = Pid(process.id().ok_or("the queue's process has exited")?);
    let mut input = process
        .stdin
        .take()
        .ok_or("the queue's process has no stdin")?;
    input.write_all(&serde_json::to_vec(&run)?).await?;
    drop(input);
    let mut lines = BufReader::new(
        process
            .stdout
            .take()
            .ok_or("the queue's process has no stdout")?,
    )
    .lines();

    lines.next_line().await?.ok_or("the queue did not start")?;
    let stopwatch = Stopwatch::start(Some(setting.server))?;
    let before = family_time(client)?;
    lines.next_line().await?.ok_or("the queue did not finish")?;
    let taken = stopwatch.stop(setting.work.count())?;
    let client = family_time(client)?.saturating_sub(before);
    process.kill().await?;
    Ok(Taken {
        client,
        allocations: None,
        ..taken
    })
}
