//! Compares a lent transaction with a hand-written loop in the same driver. A program in `tests/drivers` runs both.

use sqlx::ConnectOptions as _;
use tokio::io::AsyncWriteExt as _;

use crate::database::{Database, Path};
use crate::document::{Part, Row};
use crate::options::Options;
use crate::program::Program;
use crate::results::{Comparison, RATIOS, on_each_path};
use crate::{Result, ledger};

const ABOUT: &str = "\
The handler lends its transaction, and connects with diesel-async 0.10, tokio-postgres 0.7 or sqlx 0.8. The ratios
compare it with a hand-written loop in the same driver, whose 4 workers keep their connections and statements. That
loop's only transaction is the one with the claim. tokio-postgres always uses deadpool, for its statement cache.";

pub(crate) fn part<'a>(database: &'a Database, options: &'a Options) -> Part<'a> {
    let row = |name, driver, usage| {
        let description = match usage {
            "pool" => "Takes a pool",
            "transaction" => "Begins and commits a transaction",
            "custom-type" => "Binds an enum",
            _ => "Uses built-in types, and no transaction",
        };
        let compare = async move |path| {
            compare(database, options, path, driver, usage)
                .await
                .map(Some)
        };
        Row::new(name, description, on_each_path(options, compare))
    };
    Part {
        name: "drivers",
        title: "Other drivers",
        about: ABOUT,
        columns: format!("repository | {RATIOS}"),
        rows: vec![
            row("lend-diesel", "diesel-async", "plain"),
            row("lend-diesel-pool", "diesel-async", "pool"),
            row("lend-diesel-transaction", "diesel-async", "transaction"),
            row("lend-diesel-enum", "diesel-async", "custom-type"),
            row("lend-tokio-postgres", "tokio-postgres", "plain"),
            row(
                "lend-tokio-postgres-transaction",
                "tokio-postgres",
                "transaction",
            ),
            row("lend-tokio-postgres-enum", "tokio-postgres", "custom-type"),
            row("lend-sqlx", "sqlx", "plain"),
            row("lend-sqlx-pool", "sqlx", "pool"),
            row("lend-sqlx-transaction", "sqlx", "transaction"),
            row("lend-sqlx-enum", "sqlx", "custom-type"),
        ],
    }
}

async fn compare(
    database: &Database,
    options: &Options,
    path: Path,
    driver: &str,
    usage: &str,
) -> Result<Comparison> {
    database.empty().await?;
    let mut url = database.place(path).to_url_lossy();
    // sqlx adds parameters that the other drivers reject.
    url.set_query(Some("sslmode=disable"));
    let (mut program, mut input) =
        Program::start("INBOX_BENCH_DRIVERS", &[url.as_str(), driver, usage])?;
    let mut total = 0;
    let turn = async |side, messages| {
        input
            .write_all(format!("{side:?} {messages}\n").as_bytes())
            .await?;
        total += messages;
        program.turn(database.server(), messages).await
    };
    let comparison = Comparison::of(options.rounds, options.long_seconds(), turn).await?;
    program.stop().await?;
    ledger::check(&database.pool(path, 1).await?, total, total).await?;
    Ok(comparison)
}
