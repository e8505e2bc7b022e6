//! Compares a stored webhook endpoint with an axum handler that does one insert.

mod load;

use std::time::Duration;

use axum::Router;
use axum::body::Bytes;
use axum::http::{HeaderMap, StatusCode};
use axum::routing::post;
use hmac::Mac as _;
use inbox_runtime::brokers::webhooks::{HmacHeader, Webhook};
use inbox_runtime::{HandlerError, Inbox, MessageId, SourceConfig, State, Tx, inbox_handler};
use sqlx::{Executor as _, PgPool, Postgres};
use tokio::net::TcpListener;
use tokio::sync::watch;

use self::load::{CONNECTIONS, PATH, SECRET, WARM_UP};
use crate::database::{Database, Path};
use crate::latencies::{self, Latencies};
use crate::messages::in_time;
use crate::options::Options;
use crate::results::Table;
use crate::stopwatch::{Pid, Taken};
use crate::workload::{OrderPlaced, Work};
use crate::{Result, framework, stored};

pub(crate) const ABOUT: &str = "\
Measures requests until their 200 response, over 64 connections that each send requests back to back. Every
variant runs in `axum::serve`, verifies an HMAC and responds after a commit. The hand-written endpoint stores
the id and body with one `INSERT .. ON CONFLICT DO NOTHING` and never processes them. Pools use sqlx's defaults,
so they ping a connection on every acquire.

The framework uses its defaults and a pool of 10. With its handlers blocked until the last response, it does the
same work as the baseline. With its handlers running, they compete for the same cores but do not have to keep
up: messages that remain after the last response are not timed. Latency is added in front of the database.
Client time includes the sender's.";

/// sqlx's default.
const POOL: u32 = 10;

#[derive(Debug, Clone, Copy)]
enum Variant {
    ByHand,
    LargePool,
    HeldBack,
    Running,
}

const VARIANTS: [(Variant, &str); 4] = [
    (Variant::ByHand, "by hand, pool of 10"),
    (Variant::LargePool, "by hand, pool of 64"),
    (Variant::HeldBack, "framework, stored, handlers blocked"),
    (Variant::Running, "framework, stored, handlers running"),
];

impl Variant {
    async fn run(
        self,
        database: &mut Database,
        path: Path,
        requests: usize,
    ) -> Result<(Taken, Latencies)> {
        database.empty().await?;
        let work = Work::of(WARM_UP + requests)?;
        let connections = match self {
            Self::LargePool => CONNECTIONS,
            _ => POOL,
        };
        let pool = database.pool(path, connections).await?;
        let measured = match self {
            Self::ByHand | Self::LargePool => by_hand(database, &pool, &work).await?,
            Self::HeldBack => by_framework(database, &pool, &work, false).await?,
            Self::Running => by_framework(database, &pool, &work, true).await?,
        };
        pool.close().await;
        Ok(measured)
    }
}

/// Returns throughput and latency, measured in the same runs.
pub(crate) async fn tables(
    database: &mut Database,
    options: &Options,
    path: Path,
) -> Result<(Table, latencies::Table<4>)> {
    let (trial, _) = in_time(Variant::ByHand.run(database, path, 2_000)).await?;
    let requests = trial.messages_in(options.seconds);
    let title = format!("Webhooks, {}", path.name());
    let mut times = latencies::Table {
        title: format!("{title}: response time"),
        base: "the pool of 10",
        names: VARIANTS.map(|(_, name)| name),
        rounds: Vec::new(),
    };
    times.rounds.resize_with(options.rounds, Default::default);
    let mut runs = 0;
    let rates = Table::of(title, options.rounds, &VARIANTS, async |variant| {
        let (taken, latencies) = in_time(variant.run(database, path, requests)).await?;
        times.rounds[runs / VARIANTS.len()][variant as usize] = latencies;
        runs += 1;
        Ok(taken)
    });
    Ok((rates.await?, times))
}

async fn under_load(router: Router, work: &Work, server: Pid) -> Result<(Taken, Latencies)> {
    let listener = TcpListener::bind("127.0.0.1:0").await?;
    let address = listener.local_addr()?;
    let serving = tokio::spawn(axum::serve(listener, router).into_future());
    let measured = load::send(address, work, server).await;
    serving.abort();
    measured
}

async fn by_hand(database: &Database, pool: &PgPool, work: &Work) -> Result<(Taken, Latencies)> {
    let table = "CREATE TABLE hooks (id TEXT PRIMARY KEY, body BYTEA NOT NULL)";
    pool.execute(table).await?;
    let handler = async |pool: axum::extract::State<PgPool>, headers: HeaderMap, body: Bytes| {
        let inserted = insert(&pool, &headers, &body).await;
        inserted.map_err(|_| StatusCode::INTERNAL_SERVER_ERROR)
    };
    let router = Router::new().route(PATH, post(handler));
    let measured = under_load(router.with_state(pool.clone()), work, database.server()).await?;
    let rows = sqlx::query_scalar("SELECT count(*) FROM hooks");
    let rows: i64 = rows.fetch_one(pool).await?;
    if usize::try_from(rows)? != work.count() {
        return Err(format!("{rows} rows for {} requests", work.count()).into());
    }
    pool.execute("DROP TABLE hooks").await?;
    Ok(measured)
}

async fn insert(pool: &PgPool, headers: &HeaderMap, body: &[u8]) -> Result<()> {
    let header = |name| headers.get(name).ok_or("a header is missing");
    let signature = hex::decode(header("x-signature")?).map_err(|_| "not hexadecimal")?;
    load::mac(body)?.verify_slice(&signature)?;
    sqlx::query("INSERT INTO hooks VALUES ($1, $2) ON CONFLICT DO NOTHING")
        .bind(header("webhook-id")?.to_str()?)
        .bind(body)
        .execute(pool)
        .await?;
    Ok(())
}

#[inbox_handler(consumer = "bench", mode = "stored")]
async fn charge(
    order: OrderPlaced,
    tx: &mut Tx<Postgres>,
    id: MessageId,
    State(mut gate): State<watch::Receiver<bool>>,
) -> std::result::Result<(), HandlerError> {
    gate.wait_for(|is_open| *is_open).await?;
    framework::charge(order, tx, id).await
}

async fn by_framework(
    database: &mut Database,
    pool: &PgPool,
    work: &Work,
    handlers_run: bool,
) -> Result<(Taken, Latencies)> {
    let hook = Webhook::new(PATH, HmacHeader::new("x-signature", SECRET));
    let router = hook.router();
    let gate = watch::Sender::new(handlers_run);
    let inbox = Inbox::builder(pool.clone())
        .source(
            "orders",
            SourceConfig::new(hook).redelivery_window(Duration::from_secs(3600)),
        )
        .register(charge::handler())
        .state(gate.subscribe())
        .build()
        .await?;
    let done = stored::handlers::processed(inbox.monitor(), work.count());
    let running = tokio::spawn(inbox.run_until(done));
    let measured = under_load(router, work, database.server()).await?;
    gate.send_replace(true);
    running.await?;
    database.check(work.count()).await?;
    Ok(measured)
}
