//! Measures what processes that receive no messages cost the server.
//!
//! Each fleet has its own database, and all of them run at the same time.

use std::time::{Duration, Instant};

use inbox_runtime::__internal::{Handler, HandlerFuture, HandlerSpec, Hooks};
use inbox_runtime::admin::Admin;
use inbox_runtime::extract::{Incoming, Requirements};
use inbox_runtime::schema::Tables;
use inbox_runtime::{Inbox, Tx};
use sqlx::postgres::PgPoolOptions;
use sqlx::{ConnectOptions as _, Connection as _, Executor as _, PgConnection, Postgres};
use tokio::task::JoinSet;
use tokio::time::sleep;

use super::consumer;
use super::line::{Line, OneByOne};
use super::table::execute;
use crate::database::{Database, Path, address};
use crate::results::Spread;
use crate::stopwatch::thread_time;
use crate::{Result, progress};

/// The time in which every process has done its first purge and its first counts.
const WARM_UP: Duration = Duration::from_secs(45);

/// How many times the status is read.
const READS: u32 = 5;

/// What two incidents and a year of ordinary work leave behind.
const OLD: &str = "
    INSERT INTO inbox_processed_messages (message_id, consumer_name) SELECT n, 'c0' FROM generate_series(1, 1e6) AS n;
    INSERT INTO inbox_messages (message_id, consumer_name, source, headers, payload, status, done_at, ordering_key)
        SELECT n, 'c0', 'orders', '{}', '', 'done', now(), n % 1e5 FROM generate_series(1, 1e6) AS n;
    INSERT INTO inbox_dead_letters
        (entry_key, source, consumer_name, message_id, reason, failure, attempts, headers, payload, erased_at,
            replayed_at, status)
        SELECT n::text::bytea, 'orders', 'c0', 'dead-' || n, 'attempts_exhausted', '', 5,
            '{}', '', CASE WHEN n <= 2e5 THEN now() END, CASE WHEN n <= 2e5 THEN now() - interval '1 year' END,
            CASE WHEN n <= 2e5 THEN 'replayed' ELSE 'open' END
        FROM generate_series(1, 4e5) AS n;
    INSERT INTO inbox_attempts (message_id, consumer_name, attempts, last_failure, last_failed_at)
        SELECT 'dead-' || n, 'c0', 5, '', now() - n * interval '1 minute' FROM generate_series(2e5 + 1, 4e5) AS n";

const BACKLOG: &str = "
    UPDATE inbox_consumers SET paused_at = now();
    INSERT INTO inbox_messages (message_id, consumer_name, source, headers, payload, is_retry, ordering_key, status)
        SELECT n, 'c0', 'orders', '{}', '', 0, n % 2e4, CASE WHEN n <= 2e4 THEN 'pending' ELSE 'waiting' END
        FROM generate_series(1, 2e5) AS n";

/// The first fleet is the one that the others are compared with.
const FLEETS: [Fleet; 6] = [
    Fleet::new(1, 1, "empty", ""),
    Fleet::new(1, 100, "empty", ""),
    Fleet::new(1, 1000, "empty", ""),
    Fleet::new(20, 10, "empty", ""),
    Fleet::new(1, 1, "old", OLD),
    Fleet::new(1, 1, "backlog", BACKLOG),
];

#[derive(Debug, Clone, Copy)]
pub(super) struct Fleet {
    pub(super) processes: usize,
    pub(super) consumers: usize,
    pub(super) tables: &'static str,
    fill: &'static str,
}

#[derive(Debug)]
pub(super) struct Cost {
    pub(super) fleet: Fleet,
    /// The CPU time of the fleet's sessions, in milliseconds per second.
    pub(super) millis: f64,
    pub(super) pages_per_second: f64,
    pub(super) pages_per_status: f64,
}

/// A handler whose consumer is named at run time.
struct Named(&'static str);

impl Handler for Named {
    type Db = Postgres;

    fn spec(&self) -> HandlerSpec {
        HandlerSpec::new(self.0, self.0)
    }

    fn requirements(&self, _requirements: &mut Requirements) {}

    fn hooks(&self) -> Hooks<Postgres> {
        Hooks::default()
    }

    fn call<'a>(&'a self, _: &'a [Incoming<'_>], _: &'a mut Tx<Postgres>) -> HandlerFuture<'a> {
        Box::pin(async { Ok(()) })
    }
}

impl Fleet {
    const fn new(
        processes: usize,
        consumers: usize,
        tables: &'static str,
        fill: &'static str,
    ) -> Self {
        Self {
            processes,
            consumers,
            tables,
            fill,
        }
    }

    /// Creates the tables, and builds an inbox with the default settings for each process.
    async fn build(&self, database: &str, lines: &mut Vec<Line>) -> Result<Vec<Inbox<Postgres>>> {
        let mut inboxes = Vec::new();
        for _ in 0..self.processes {
            let (line, source) = Line::new();
            lines.push(line);
            let mut builder = Inbox::builder(consumer::pool(database).await?)
                .migrate_on_start()
                .source("orders", OneByOne::of(source));
            for number in 0..self.consumers {
                builder = builder.register(Named(format!("c{number}").leak()));
            }
            inboxes.push(builder.build().await?);
        }
        let options = address("POSTGRES_ADMIN_URL")?.database(database);
        let mut conn = options.connect().await?;
        execute(&mut conn, self.fill.to_owned()).await?;
        execute(&mut conn, "VACUUM ANALYZE".to_owned()).await?;
        conn.close().await?;
        Ok(inboxes)
    }
}

pub(super) async fn measure(server: &mut Database, time: Duration) -> Result<Vec<Cost>> {
    let owner = server.place(Path::Direct).get_username().to_owned();
    let names = Vec::from_iter((0..FLEETS.len()).map(|number| format!("idle_{number}")));
    let (mut inboxes, mut lines) = (Vec::new(), Vec::new());
    for (fleet, name) in FLEETS.iter().zip(&names) {
        progress::tell(format_args!("idle: creating {name}"));
        let create = format!("CREATE DATABASE {name} OWNER {owner}");
        execute(server.admin(), create).await?;
        inboxes.extend(fleet.build(name, &mut lines).await?);
    }
    // Dropping the set stops the inboxes.
    let mut running = JoinSet::new();
    for inbox in inboxes {
        running.spawn(inbox.run_until(std::future::pending()));
    }

    progress::tell(format_args!("idle: watching for {:?}", WARM_UP + time));
    sleep(WARM_UP).await;
    let start = Usage::of_each(server.admin(), &names).await?;
    sleep(time).await;
    let end = Usage::of_each(server.admin(), &names).await?;

    progress::tell(format_args!("idle: reading each status"));
    let mut costs = Vec::new();
    for (((fleet, name), start), end) in FLEETS.into_iter().zip(&names).zip(start).zip(end) {
        let seconds = (end.at - start.at).as_secs_f64();
        costs.push(Cost {
            fleet,
            millis: end.time.saturating_sub(start.time).as_secs_f64() * 1e3 / seconds,
            pages_per_second: (end.pages - start.pages) / seconds,
            pages_per_status: pages_per_status(server.admin(), name).await?,
        });
    }
    Ok(costs)
}

/// A database's totals at one moment.
struct Usage {
    at: Instant,
    /// The CPU time of its sessions. They all stay open, because a pool keeps an idle connection for ten minutes.
    time: Duration,
    pages: f64,
}

impl Usage {
    async fn of_each(admin: &mut PgConnection, databases: &[String]) -> Result<Vec<Self>> {
        let mut all = Vec::new();
        for name in databases {
            let sessions =
                sqlx::query_scalar("SELECT pid FROM pg_stat_activity WHERE datname = $1");
            let sessions: Vec<i32> = sessions.bind(name).fetch_all(&mut *admin).await?;
            let times = sessions.into_iter().map(i32::unsigned_abs);
            all.push(Self {
                at: Instant::now(),
                time: times.filter_map(thread_time).sum(),
                pages: pages(admin, name).await?,
            });
        }
        Ok(all)
    }
}

async fn pages(admin: &mut PgConnection, database: &str) -> Result<f64> {
    let select = "SELECT (blks_hit + blks_read)::float8 FROM pg_stat_database WHERE datname = $1";
    let select = sqlx::query_scalar(select).bind(database);
    Ok(select.fetch_one(admin).await?)
}

/// Returns the median of several reads, because a few of them include the work of the processes.
async fn pages_per_status(server: &mut PgConnection, database: &str) -> Result<f64> {
    let options = address("POSTGRES_URL")?.database(database);
    let pool = PgPoolOptions::new().max_connections(1);
    let pool = pool.connect_with(options).await?;
    let (admin, mut totals) = (
        Admin::open(pool.clone(), &Tables::default()).await?,
        Vec::new(),
    );
    for _ in 0..=READS {
        Box::pin(admin.status()).await?;
        pool.execute("SELECT pg_stat_force_next_flush()").await?;
        totals.push(pages(server, database).await?);
    }
    Ok(Spread::of(totals.windows(2).map(|pair| pair[1] - pair[0])).median)
}
