//! Compares job queues with the hand-written loop. The program in `tests/bench/queues` runs them.

use serde_json::json;
use sqlx::ConnectOptions as _;
use tokio::io::AsyncWriteExt as _;
use tokio::process::ChildStdin;

use crate::Result;
use crate::database::{Database, Path};
use crate::document::{Part, Row};
use crate::ledger::{self, Checkout, LOOP_POOL};
use crate::options::Options;
use crate::program::Program;
use crate::results::{Comparison, RATIOS, Side, on_each_path};
use crate::stopwatch::{Pid, Taken};
use crate::workload::{WORKERS, Work, read};

const ABOUT: &str = "\
Compare these rows with `stored` in the first table. They run apalis-postgres 1.0.0, graphile_worker 0.14.1, sqlxmq
0.6.0 and riverqueue 0.5.0 with 4 handlers, from enqueuing the first job to committing the last effect. The queues are
tuned: they fetch 100 jobs at a time, and do not ping connections. River instead has 64 jobs in flight on the same pool,
and waits 1 ms between fetches. Unlike in the first table, each turn starts with new connections.

Compare `dbos` with `step` instead. It runs 4 workflows of DBOS 0.5.0 at a time, with the message's id as theirs. Each
makes one instant call, and then applies its message in a second step. DBOS has its own pool of ten connections.

They do not guarantee the same:

| rows | after a crash | if a message is delivered twice |
|---|---|---|
| without a claim | The effect can be applied twice, except with sqlxmq. | The effect is applied twice. |
| with a claim | The claim skips a job that runs again. | It is skipped until you delete the claim. |
| `river` | A job completes with its effect. | It is skipped while its job is kept: 24 hours by default. |
| `stored` | A message completes with its effect. | It is skipped for the retention: 15 days by default. |";

/// How a queue is used.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Usage {
    /// Each job is enqueued separately.
    OneByOne,
    /// Many jobs are enqueued with one statement, and the handler claims each message first.
    Claiming,
    /// Many jobs are enqueued with one statement, and the queue itself rejects duplicates.
    Unique,
    /// Each message starts a workflow, whose last step claims the message first.
    Workflow,
}

impl Usage {
    const fn claims(self) -> bool {
        matches!(self, Self::Claiming | Self::Workflow)
    }
}

pub(crate) fn part<'a>(database: &'a Database, options: &'a Options) -> Part<'a> {
    let row = |name, queue, usage| {
        let description = match usage {
            Usage::OneByOne => "Enqueued one by one, without a claim",
            Usage::Claiming => "Enqueued 100 at a time, with a claim",
            Usage::Workflow => "A workflow with one instant step, and then one with a claim",
            Usage::Unique => {
                "Enqueued 100 at a time, as unique jobs that complete in the handler's transaction"
            }
        };
        Row::new(name, description, compare(database, options, queue, usage))
    };
    Part {
        name: "queues",
        title: "Job queues",
        about: ABOUT,
        columns: format!("jobs | {RATIOS}"),
        rows: vec![
            row("apalis", "apalis-postgres", Usage::OneByOne),
            row("apalis-bulk", "apalis-postgres", Usage::Claiming),
            row("dbos", "dbos", Usage::Workflow),
            row("graphile", "graphile_worker", Usage::OneByOne),
            row("graphile-bulk", "graphile_worker", Usage::Claiming),
            row("river", "riverqueue", Usage::Unique),
            row("sqlxmq", "sqlxmq", Usage::OneByOne),
            row("sqlxmq-bulk", "sqlxmq", Usage::Claiming),
        ],
    }
}

async fn compare(
    database: &Database,
    options: &Options,
    queue: &str,
    usage: Usage,
) -> Result<String> {
    on_each_path(options, async |path| {
        let turn = async |side, messages| {
            database.empty().await?;
            let pool = database.pool(path, LOOP_POOL).await?;
            let work = Work::of(messages)?;
            let taken = match side {
                Side::ByHand => {
                    ledger::run_loop(&pool, Checkout::PerMessage, work, Some(database.server()))
                        .await?
                }
                Side::Contender => {
                    let mut queue = JobQueue::start(database, path, queue, usage).await?;
                    let taken = queue.turn(&work).await?;
                    queue.stop().await?;
                    taken
                }
            };
            let has_claims = side == Side::ByHand || usage.claims();
            ledger::check(&pool, messages, if has_claims { messages } else { 0 }).await?;
            Ok(taken)
        };
        Comparison::of(options.rounds, options.long_seconds(), turn)
            .await
            .map(Some)
    })
    .await
}

/// A running job queue, which starts with new tables.
pub(crate) struct JobQueue {
    program: Program,
    input: ChildStdin,
    server: Pid,
}

impl JobQueue {
    pub(crate) async fn start(
        database: &Database,
        path: Path,
        queue: &str,
        usage: Usage,
    ) -> Result<Self> {
        let run = json!({
            "queue": queue,
            "url": database.place(path).to_url_lossy().as_str(),
            "concurrency": WORKERS,
            "claims": usage.claims(),
            "one_by_one": matches!(usage, Usage::OneByOne | Usage::Workflow),
        });
        let (program, mut input) = Program::start("INBOX_BENCH_QUEUES", &[])?;
        input.write_all(format!("{run}\n").as_bytes()).await?;
        Ok(Self {
            program,
            input,
            server: database.server(),
        })
    }

    /// Enqueues a job for each message, and waits for their effects.
    pub(crate) async fn turn(&mut self, work: &Work) -> Result<Taken> {
        let messages = work.messages().iter();
        let jobs = messages
            .map(|message| read(message).map(|(id, order)| json!({ "id": id, "order": order })))
            .collect::<Result<serde_json::Value>>()?;
        self.input.write_all(format!("{jobs}\n").as_bytes()).await?;
        self.program.turn(self.server, work.count()).await
    }

    pub(crate) async fn stop(self) -> Result<()> {
        self.program.stop().await
    }
}
