//! Measures a storm of failures, and the bulk commands that clear it.

use std::time::Duration;

use inbox_runtime::admin::{Admin, Filter};
use inbox_runtime::handler::HandlerFn;
use inbox_runtime::schema::Tables;
use sqlx::Pool;

use crate::Result;
use crate::database::{Database, Path};
use crate::document::{Part, Row};
use crate::framework::{self, POOL, SOURCE};
use crate::handlers::server::Server;
use crate::ledger::{self, Checkout, LOOP_POOL, Ledger, connect, mariadb, postgres, sqlite};
use crate::options::Options;
use crate::preloaded::Preloaded;
use crate::results::{Comparison, RATIOS, Side};
use crate::stopwatch::{Pid, Stopwatch, Taken};
use crate::workload::{CONSUMER, Work};

const ABOUT: &str = "\
These are ratios as in the first table, to the loop's speed with messages that succeed. In a storm, every handler fails
after its writes, and a turn ends with the last ack. A command works on the rows that such a storm has left, while no
inbox runs. It has one connection, and its time includes the pauses that it leaves to deliveries.";

/// Limits the untimed storm that precedes a fast command.
const MAX_MESSAGES: usize = 2_000;

const OPEN_LETTERS: &str = "SELECT count(*) FROM inbox_dead_letters WHERE status = 'open'";
const PENDING: &str = "SELECT count(*) FROM inbox_messages WHERE status = 'pending'";

/// What a row times.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Stage {
    Rejections,
    Retries,
    Replay,
    Discard,
    RetryNow,
    DeadLetter,
}

/// The handlers that cause a storm.
struct Failing<Db: Ledger> {
    rejecting: fn() -> HandlerFn<Db>,
    delaying: fn() -> HandlerFn<Db>,
}

pub(crate) fn part<'a>(database: &'a Database, options: &'a Options) -> Part<'a> {
    let stages = [
        (
            Stage::Rejections,
            ["rejections", "mariadb-rejections", "sqlite-rejections"],
            "A storm: each message becomes a dead letter",
        ),
        (
            Stage::Retries,
            ["retries", "mariadb-retries", "sqlite-retries"],
            "A storm: each message counts an attempt, and is parked",
        ),
        (
            Stage::Replay,
            ["replay", "mariadb-replay", "sqlite-replay"],
            "Replays all dead letters",
        ),
        (
            Stage::Discard,
            ["discard", "mariadb-discard", "sqlite-discard"],
            "Discards all dead letters",
        ),
        (
            Stage::RetryNow,
            ["retry-now", "mariadb-retry-now", "sqlite-retry-now"],
            "Makes all parked messages due",
        ),
        (
            Stage::DeadLetter,
            ["dead-letter", "mariadb-dead-letter", "sqlite-dead-letter"],
            "Dead-letters all parked messages",
        ),
    ];
    let on_postgres = stages.map(|(stage, [name, ..], description)| {
        let failing = Failing {
            rejecting: postgres::rejecting::handler,
            delaying: postgres::delaying::handler,
        };
        let server = async move |path| Server::postgres(database, path).await.map(Some);
        Row::new(name, description, failing.measure(stage, options, server))
    });
    let on_mariadb = stages.map(|(stage, [_, name, _], description)| {
        let failing = Failing {
            rejecting: mariadb::rejecting::handler,
            delaying: mariadb::delaying::handler,
        };
        let server = async |path| Server::mariadb(path).await.map(Some);
        Row::new(name, description, failing.measure(stage, options, server))
    });
    let on_sqlite = stages.map(|(stage, [.., name], description)| {
        let failing = Failing {
            rejecting: sqlite::rejecting::handler,
            delaying: sqlite::delaying::handler,
        };
        let cells = failing.measure(stage, options, Server::sqlite);
        Row::new(name, description, cells)
    });
    Part {
        name: "incidents",
        title: "Failures and bulk commands",
        about: ABOUT,
        columns: format!("work | database | {RATIOS}"),
        rows: Vec::from_iter([on_postgres, on_mariadb, on_sqlite].into_iter().flatten()),
    }
}

impl<Db: Ledger> Failing<Db> {
    async fn measure(
        self,
        stage: Stage,
        options: &Options,
        server: impl AsyncFn(Path) -> Result<Option<Server<Db>>>,
    ) -> Result<String> {
        let compare =
            async |server: &Server<Db>| Box::pin(self.compare(stage, options, server)).await;
        Server::compare(options, server, compare).await
    }

    async fn compare(
        &self,
        stage: Stage,
        options: &Options,
        server: &Server<Db>,
    ) -> Result<Comparison> {
        let pool = connect::<Db>(server.options.clone(), POOL).await?;
        let loop_pool = connect::<Db>(server.options.clone(), LOOP_POOL).await?;
        let mut by_hand = 0;
        let turn = async |side, messages: usize| match side {
            Side::ByHand => {
                by_hand += messages;
                let work = Work::of(messages)?;
                ledger::run_loop(&loop_pool, Checkout::PerMessage, work, server.process).await
            }
            Side::Contender => {
                let messages = messages.min(MAX_MESSAGES);
                self.turn(stage, &pool, server.process, messages).await
            }
        };
        let comparison = Comparison::of(options.rounds, options.seconds, turn).await?;
        ledger::check(&loop_pool, by_hand, by_hand).await?;
        Ok(comparison)
    }

    /// Times `stage` for this many new messages, checks the rows that it leaves, and removes them.
    async fn turn(
        &self,
        stage: Stage,
        pool: &Pool<Db>,
        server: Option<Pid>,
        messages: usize,
    ) -> Result<Taken> {
        let handler = match stage {
            Stage::Rejections | Stage::Replay | Stage::Discard => self.rejecting,
            Stage::Retries | Stage::RetryNow | Stage::DeadLetter => self.delaying,
        };
        let mut taken = storm(pool, handler(), server, messages).await?;
        if !matches!(stage, Stage::Rejections | Stage::Retries) {
            taken = command(stage, pool, server).await?;
        }
        let (letters, pending) = match stage {
            Stage::Rejections | Stage::DeadLetter => (messages, 0),
            Stage::Retries | Stage::Replay | Stage::RetryNow => (0, messages),
            Stage::Discard => (0, 0),
        };
        ledger::check_count(pool, OPEN_LETTERS, letters).await?;
        ledger::check_count(pool, PENDING, pending).await?;
        if taken.messages != messages {
            return Err(format!("{} of {messages} rows were changed", taken.messages).into());
        }
        let empty = "DELETE FROM inbox_messages; DELETE FROM inbox_dead_letters; DELETE FROM inbox_attempts";
        Db::first_value(pool, empty).await?;
        Ok(taken)
    }
}

async fn storm<Db: Ledger>(
    pool: &Pool<Db>,
    handler: HandlerFn<Db>,
    server: Option<Pid>,
    messages: usize,
) -> Result<Taken> {
    let (source, work) = (Preloaded::new(), Work::of(messages)?);
    let builder = framework::builder(pool).register(handler);
    let inbox = builder.source(SOURCE, source.clone()).build().await?;
    let mut taken = Err("the inbox stopped early".into());
    let delivering = async {
        // The first poll, purge and report are not part of the storm.
        tokio::time::sleep(Duration::from_millis(100)).await;
        let stopwatch = Stopwatch::start(server);
        source.deliver(work).await;
        taken = stopwatch.and_then(|it| it.stop(messages));
    };
    inbox.run_until(Box::pin(delivering)).await;
    taken
}

async fn command<Db: Ledger>(stage: Stage, pool: &Pool<Db>, server: Option<Pid>) -> Result<Taken> {
    let admin = Admin::open(pool.clone(), &Tables::default()).await?;
    let admin = admin.as_operator("benchmark");
    let (letters, waiting) = (admin.dead_letters(), admin.messages());
    let all = &Filter::new().consumer(CONSUMER);
    let stopwatch = Stopwatch::start(server)?;
    let changed = match stage {
        Stage::Replay => letters.replay_all(all, drop).await?.changed,
        Stage::Discard => letters.discard_all(all, drop).await?.changed,
        Stage::RetryNow => waiting.retry_now(all, drop).await?,
        Stage::DeadLetter => waiting.dead_letter_all(all, drop).await?,
        Stage::Rejections | Stage::Retries => 0,
    };
    stopwatch.stop(changed.try_into()?)
}
