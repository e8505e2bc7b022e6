//! Runs the turns of one row of `tests/bench/run --only drivers`, which measures them.
//!
//! The arguments are a URL, a driver and a usage. Each line of input has a side and a number of messages. The program
//! prints a line before the turn, and another after it.

#[allow(dead_code)]
#[path = "../../../bench/src/preloaded.rs"]
mod preloaded;
#[allow(dead_code)]
#[path = "../../../bench/src/workload.rs"]
mod workload;

use std::sync::Arc;

use inbox_drivers::{ADD_KIND, Driver, Entry, Usage, Worker};
use inbox_lend::lend;
use inbox_runtime::{BoxError, HandlerError, Inbox, MessageId, State, Tx, inbox_handler};
use sqlx09::{PgPool, Postgres};
use tokio::io::{AsyncBufReadExt as _, BufReader};
use tokio::task::JoinSet;

use crate::preloaded::Preloaded;
use crate::workload::{OrderPlaced, WORKERS, Work, read};

type Result<T> = std::result::Result<T, BoxError>;

const fn entry<'a>(id: &'a str, order: &OrderPlaced) -> Entry<'a> {
    Entry {
        id,
        account: order.account,
        amount: order.amount,
    }
}

#[inbox_handler(consumer = "bench")]
async fn charge(
    order: OrderPlaced,
    tx: &mut Tx<Postgres>,
    id: MessageId,
    State((driver, usage)): State<(Driver, Usage)>,
) -> inbox_drivers::Result {
    lend(tx, async |url| {
        driver.book(&url, usage, entry(id.as_str(), &order)).await
    })
    .await
}

async fn by_hand(
    mut worker: Worker,
    usage: Usage,
    work: Arc<Work>,
) -> inbox_drivers::Result<Worker> {
    while let Some(message) = work.take() {
        let (id, order) = read(message)?;
        worker.process(usage, entry(id, &order)).await?;
    }
    Ok(worker)
}

#[tokio::main]
async fn main() -> std::result::Result<(), HandlerError> {
    let [_, url, driver, usage] = &Vec::from_iter(std::env::args())[..] else {
        return Err("run `tests/bench/run --only drivers`".into());
    };
    let driver: Driver = serde_json::from_value(driver.as_str().into())?;
    let usage: Usage = serde_json::from_value(usage.as_str().into())?;
    let pool = PgPool::connect(url).await?;
    sqlx09::raw_sql(ADD_KIND).execute(&pool).await?;

    let mut workers = Vec::new();
    for _ in 0..WORKERS {
        workers.push(driver.connect(url).await?);
    }
    let source = Preloaded::new();
    let inbox = Inbox::builder(pool)
        .concurrency(WORKERS)
        .source("orders", source.clone());
    let inbox = inbox
        .state((driver, usage))
        .register(charge::handler())
        .build()
        .await?;
    tokio::spawn(inbox.run_until(std::future::pending()));

    let mut lines = BufReader::new(tokio::io::stdin()).lines();
    while let Some(line) = lines.next_line().await? {
        let (side, messages) = line.split_once(' ').ok_or("expected a side and a number")?;
        let work = Work::of(messages.parse()?)?;
        println!("started");
        if side == "ByHand" {
            let turns = workers
                .drain(..)
                .map(|worker| by_hand(worker, usage, Arc::clone(&work)));
            for worker in JoinSet::from_iter(turns).join_all().await {
                workers.push(worker?);
            }
        } else {
            source.deliver(work).await;
        }
        println!("finished");
    }
    Ok(())
}
