//! Sends orders through an unreliable in-memory broker to a SQLite file, and books each order exactly once.
//!
//! ```text
//! cargo run --example demo                          use the sample orders
//! cargo run --example demo -- --verbose             show every delivery
//! cargo run --example demo -- orders.ndjson         use your own orders, one JSON object per line
//! cargo run --example demo -- -                     read orders from standard input
//! cargo run --example demo -- --crash-after 4       crash between the COMMIT and the ack of the 4th order
//! cargo run --example demo -- --dashboard           then keep running, with a dashboard and an incident to solve
//! ```
//!
//! If you run it again, even after a crash, the orders that were already booked are skipped as duplicates.
//!
//! This file has the message, the handler and the builder. `feed.rs` injects the faults, `orders.rs` reads the input,
//! and `screen.rs` prints the output. `--dashboard` runs `shop.rs`. For a program to copy, see `examples/quickstart`.

mod dashboard;
mod feed;
mod options;
mod orders;
mod screen;
mod shop;

use std::process::ExitCode;
use std::sync::Arc;
use std::time::Duration;

use inbox_runtime::brokers::memory::MemoryBroker;
use inbox_runtime::testing::FailPoint;
use inbox_runtime::{BoxError, HandlerError, Inbox, MessageId, State, Tx, inbox_handler};
use sqlx::sqlite::{SqliteConnectOptions, SqliteJournalMode, SqlitePoolOptions};
use sqlx::{Sqlite, SqlitePool};
use tokio::sync::watch;

use crate::feed::Faults;
use crate::options::{Command, Options};
use crate::orders::{Ledger, Orders};
use crate::screen::Screen;

/// The name of both the queue and the source that consumes it.
const QUEUE: &str = "orders";

/// The message, decoded from JSON. Other fields are ignored.
#[derive(Debug, serde::Deserialize)]
struct OrderPlaced {
    account: String,
    amount_cents: i64,
}

/// The service's version. `--dashboard` deploys one after another.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Version {
    First,
    WithRefunds,
    Fixed,
}

/// Books an order. The inbox commits this once, no matter how often the order is delivered.
#[inbox_handler(consumer = "billing", from = "orders")]
async fn book(
    order: OrderPlaced,
    tx: &mut Tx<Sqlite>,
    id: MessageId,
    State(version): State<Version>,
) -> Result<(), HandlerError> {
    if order.amount_cents < 0 && version == Version::First {
        return Err(HandlerError::reject("refunds are not supported"));
    }
    sqlx::query("INSERT INTO ledger (order_id, account, amount_cents) VALUES (?, ?, ?)")
        .bind(id.as_str())
        .bind(&order.account)
        .bind(order.amount_cents)
        .execute(&mut *tx)
        .await?;
    Ok(())
}

fn main() -> ExitCode {
    let options = match Options::parse(std::env::args_os().skip(1)) {
        Ok(Command::Run(options)) => options,
        Ok(Command::Help) => {
            println!("{}", options::HELP);
            return ExitCode::SUCCESS;
        }
        Err(problem) => {
            return stopped(&format!(
                "{problem}\n  help: cargo run --example demo -- --help"
            ));
        }
    };
    let runtime = match tokio::runtime::Builder::new_multi_thread()
        .enable_all()
        .build()
    {
        Ok(runtime) => runtime,
        Err(error) => return stopped(&format!("cannot start the tokio runtime: {error}")),
    };
    match runtime.block_on(run(&options)) {
        Ok(true) => ExitCode::SUCCESS,
        Ok(false) => ExitCode::from(1),
        Err(problem) => stopped(&problem),
    }
}

fn stopped(problem: &str) -> ExitCode {
    eprintln!("error: {problem}");
    ExitCode::from(2)
}

/// Returns `true` if every order was booked once and every invalid line became a dead letter.
async fn run(options: &Options) -> Result<bool, String> {
    // Open the input first, so that a wrong path does not leave a database behind.
    let mut orders = Orders::open(options.input.as_deref())?;
    let pool = open(options).await?;
    let before = Ledger::read(&pool).await.map_err(|error| {
        format!(
            "the table `ledger` in {} was not created by this example: {error}\n  help: choose another file with \
             --database FILE",
            options.database.display()
        )
    })?;
    let screen = Screen::install(options.verbose);
    screen.line(&format!(
        "Sending {} through an unreliable broker to {}{before}.\n",
        orders.name(),
        options.database.display()
    ));

    let broker = MemoryBroker::new();
    let faults = Arc::new(Faults::new(broker.clone(), options.crash_after, screen));
    let (stop, _) = watch::channel(());
    // Run two instances of the service, so that copies of a message can be in flight at the same time.
    let mut instances = Vec::new();
    for _ in 0..2 {
        let faults = Arc::clone(&faults);
        let inbox = Inbox::builder(pool.clone())
            .source(QUEUE, broker.queue(QUEUE))
            .register(book::handler())
            .state(Version::First)
            .report_interval(Duration::from_millis(100))
            .prefetch(4)
            .on_fail_point(move |point, id| {
                if point == FailPoint::AfterCommit {
                    faults.between_commit_and_ack(id);
                }
            })
            .build()
            .await
            .map_err(|error| format!("database {}: {error}", options.database.display()))?;
        let mut stopped = stop.subscribe();
        instances.push(tokio::spawn(inbox.run_until(async move {
            let _ = stopped.changed().await;
        })));
    }

    let fed = feed::feed(&mut orders, &before, &broker, &faults, screen).await;
    broker.until_idle().await;
    let _ = stop.send(());
    for instance in instances {
        instance.await.map_err(|error| error.to_string())?;
    }
    fed?;
    let is_right = screen::summary(&pool, &orders, &faults, screen)
        .await
        .map_err(|error| format!("database {}: {error}", options.database.display()))?;
    if options.dashboard {
        let shown = dashboard::show(pool, &options.database, screen).await;
        shown.map_err(|error| format!("cannot serve the dashboard: {error}"))?;
    }
    Ok(is_right)
}

/// Opens or creates the database and its tables.
async fn open(options: &Options) -> Result<SqlitePool, String> {
    let file = SqliteConnectOptions::new()
        .filename(&options.database)
        .create_if_missing(true)
        .journal_mode(SqliteJournalMode::Wal);
    let opened = async {
        let pool = SqlitePoolOptions::new()
            .max_connections(4)
            .acquire_timeout(Duration::from_secs(10))
            .connect_with(file)
            .await?;
        // `order_id` deliberately has no unique constraint, so only the inbox prevents a second row.
        sqlx::query(
            "CREATE TABLE IF NOT EXISTS ledger \
             (entry INTEGER PRIMARY KEY, order_id TEXT NOT NULL, account TEXT NOT NULL, amount_cents INTEGER NOT NULL)",
        )
        .execute(&pool)
        .await?;
        // Migrate once for both instances. A single instance could use `.migrate_on_start()`.
        inbox_runtime::migrate(&pool).await?;
        Ok::<_, BoxError>(pool)
    };
    opened.await.map_err(|error| {
        format!(
            "cannot open the database {} for writing: {error}\n  help: choose a file in a writable directory \
             with --database FILE",
            options.database.display()
        )
    })
}
