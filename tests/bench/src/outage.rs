//! Measures how long a healthy message waits while many keys fail at once.

use std::sync::Arc;
use std::time::{Duration, Instant};

use inbox_runtime::handler::HandlerFn;
use inbox_runtime::{HandlerError, State, Tx, inbox_handler};
use sqlx::Postgres;
use tokio::sync::Notify;

use crate::Result;
use crate::database::{Database, Path};
use crate::document::{Part, Row};
use crate::framework::{self, POOL, SOURCE};
use crate::ledger::{self, connect};
use crate::options::Options;
use crate::preloaded::Preloaded;
use crate::results::{Spread, median};
use crate::workload::{NOTE_BYTES, OrderPlaced, Work};

const ABOUT: &str = "\
A dependency is down for 10,000 accounts, so the message of each fails and is parked. One healthy message follows them.
The figures are the seconds until its handler runs, without an ordering key and with the account as the key, and their
ratio (lower is better). The tables start empty, on PostgreSQL on loopback, and are not analyzed meanwhile. Each figure
is the median of at most three rounds.";

const FAILING: i64 = 10_000;

fn call(order: &OrderPlaced, has_run: &Notify) -> std::result::Result<(), HandlerError> {
    if order.account < FAILING {
        return Err(HandlerError::retry_after(Duration::from_hours(1), "down"));
    }
    has_run.notify_one();
    Ok(())
}

#[inbox_handler(consumer = "bench")]
async fn without_keys(
    order: OrderPlaced,
    _: &mut Tx<Postgres>,
    State(has_run): State<Arc<Notify>>,
) -> std::result::Result<(), HandlerError> {
    call(&order, &has_run)
}

#[inbox_handler(consumer = "bench", order_by = "payload:/account")]
async fn with_keys(
    order: OrderPlaced,
    _: &mut Tx<Postgres>,
    State(has_run): State<Arc<Notify>>,
) -> std::result::Result<(), HandlerError> {
    call(&order, &has_run)
}

pub(crate) fn part<'a>(database: &'a Database, options: &'a Options) -> Part<'a> {
    let cells = async {
        let mut rounds = Vec::new();
        for _ in 0..options.rounds.min(3) {
            let without = wait(database, without_keys::handler()).await?;
            let with = wait(database, with_keys::handler()).await?;
            rounds.push([without, with, with / without]);
        }
        let cell = |column: usize| median(Some(Spread::of(rounds.iter().map(|it| it[column]))));
        Ok([0, 1, 2].map(cell).join(" | "))
    };
    Part {
        name: "outages",
        title: "An outage of many keys",
        about: ABOUT,
        columns: "work | without keys | with keys | ratio".to_owned(),
        rows: vec![Row::new("outage", "10,000 messages fail", cells)],
    }
}

/// Returns the seconds for which the healthy message waits.
async fn wait(database: &Database, handler: HandlerFn<Postgres>) -> Result<f64> {
    database.empty().await?;
    let pool = connect::<Postgres>(database.place(Path::Direct), POOL).await?;
    let work = Work::for_accounts(0..=FAILING, NOTE_BYTES, |message, _| message)?;
    let (source, has_run) = (Preloaded::new(), Arc::new(Notify::new()));
    let builder = framework::builder(&pool).state(Arc::clone(&has_run));
    let builder = builder.register(handler).source(SOURCE, source.clone());
    let mut waited = Duration::ZERO;
    let delivering = async {
        let began = Instant::now();
        tokio::join!(source.deliver(work), async {
            has_run.notified().await;
            waited = began.elapsed();
        });
    };
    builder.build().await?.run_until(Box::pin(delivering)).await;
    let parked = "SELECT count(*) FROM inbox_messages WHERE status = 'pending'";
    ledger::check_count(&pool, parked, FAILING.try_into()?).await?;
    pool.close().await;
    Ok(waited.as_secs_f64())
}
