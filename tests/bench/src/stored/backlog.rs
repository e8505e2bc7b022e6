//! Compares an ordered stored handler on a table of a million unfinished rows and on a small table.

use std::collections::BTreeSet;
use std::fmt;
use std::time::{Duration, Instant};

use inbox_runtime::{Envelope, Inbox};
use sqlx::{AssertSqlSafe, Executor as _};

use super::handlers::{self, MORE_CONNECTIONS};
use super::plans::{self, Plans};
use crate::database::{Database, Path};
use crate::messages::in_time;
use crate::options::Options;
use crate::preloaded::Preloaded;
use crate::results::Spread;
use crate::workload::{ACCOUNTS, CONSUMER, Work};
use crate::{Result, progress};

pub(crate) const ABOUT: &str = "\
Runs an ordered stored handler on loopback, with one message per transaction. The small table has 1/50 of the
rows and ordering keys. Stale statistics were collected when every row was done. Nothing is vacuumed.

The statements were recorded with `auto_explain` in an additional run, during which the inbox also received
messages. Each cell shows the median execution time and the most pages that one execution touched. The last
column lists every index (without the prefix `inbox_messages_`) and scan in the plans for the large table.";

const LARGE: usize = 1_000_000;
const SMALL: usize = LARGE / 50;
/// How many messages arrive while plans are recorded.
const ARRIVING: usize = 200;

/// How the rows are distributed. There is one ordering key per ten rows.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Shape {
    Even,
    /// The older half of the rows share one key. Only that key is due, so only it is measured.
    Skewed,
}

/// The states of the planner's statistics, each with the statement that produces it from the previous one.
const STATISTICS: [(&str, &str); 3] = [
    ("stale statistics", ""),
    (
        "no statistics",
        "DELETE FROM pg_statistic WHERE starelid = 'inbox_messages'::regclass; \
         UPDATE pg_class SET reltuples = -1, relpages = 0 WHERE relname LIKE 'inbox_messages%'",
    ),
    ("fresh statistics", "ANALYZE inbox_messages"),
];

#[derive(Debug)]
pub(crate) struct Table {
    title: &'static str,
    /// The first is the small table.
    columns: Vec<Column>,
}

#[derive(Debug)]
struct Column {
    name: &'static str,
    per_second: f64,
    plans: Plans,
}

pub(crate) async fn table(
    database: &mut Database,
    options: &Options,
    shape: Shape,
) -> Result<Table> {
    let title = match shape {
        Shape::Even => "1,000,000 unfinished rows over 100,000 ordering keys",
        Shape::Skewed => "The same table, with 500,000 rows under the only key that is due",
    };
    progress::tell(format_args!("{title}"));
    let small = [("small table", "ANALYZE inbox_messages")];
    let mut columns = Vec::new();
    for (rows, states) in [(SMALL, &small[..]), (LARGE, &STATISTICS)] {
        fill(database, shape, rows).await?;
        let mut processed = 0;
        for &(name, statement) in states {
            progress::tell(format_args!("  {name}"));
            database.admin().execute(statement).await?;
            let mut rates = Vec::new();
            for _ in 0..options.rounds {
                let (messages, rate) = in_time(work(database, options, 0)).await?;
                processed += messages;
                rates.push(rate);
            }
            let explained =
                async |database: &Database| in_time(work(database, options, ARRIVING)).await;
            let ((messages, _), plans) = plans::of(database, explained).await?;
            processed += messages;
            let per_second = Spread::of(rates.into_iter()).median;
            columns.push(Column {
                name,
                per_second,
                plans,
            });
        }
        database.check(processed).await?;
    }
    Ok(Table { title, columns })
}

/// Collects statistics while no row is unfinished, then inserts rows as if the inbox had stored them.
async fn fill(database: &mut Database, shape: Shape, rows: usize) -> Result<()> {
    let aggregates = rows / 10;
    let (crowded, others_due) = match shape {
        Shape::Even => (1, "now()"),
        Shape::Skewed => (rows / 2, "now() + interval '1 day'"),
    };
    let headers = Envelope::new("").message_type("OrderPlaced").to_document();
    let insert = |numbers: &str, status: &str| {
        format!(
            "INSERT INTO inbox_messages (consumer_name, message_id, source, headers, payload, ordering_key, \
                 status, received_at, next_attempt_at, done_at) \
             SELECT '{CONSUMER}', to_char(n, 'SG' || repeat('0', 35)), 'orders', '{headers}', \
                 format('{{\"account\":%s,\"amount\":1,\"note\":\"%s\"}}', account, repeat('n', 200))::bytea, account, \
                 {status}, now(), CASE account WHEN 0 THEN now() ELSE {others_due} END, CASE WHEN n < 0 THEN now() END \
             FROM generate_series({numbers}) AS n, \
                 LATERAL (SELECT CASE WHEN n BETWEEN 1 AND {crowded} THEN 0 ELSE abs(n) % ({aggregates} - 1) + 1 END) AS of (account)"
        )
    };
    let is_head = format!("n = 1 OR n - {crowded} BETWEEN 1 AND {aggregates} - 1");
    database.empty().await?;
    for statement in [
        format!("INSERT INTO accounts SELECT generate_series({ACCOUNTS}, {aggregates} - 1), 0"),
        insert("-10000, -1", "'done'"),
        "ANALYZE accounts, inbox_messages".to_owned(),
        insert(
            &format!("1, {rows}"),
            &format!("CASE WHEN {is_head} THEN 'pending' ELSE 'waiting' END"),
        ),
    ] {
        database.admin().execute(AssertSqlSafe(statement)).await?;
    }
    database.checkpoint().await
}

/// Runs an inbox for a fixed time. Returns the number of messages processed and the rate per second.
async fn work(database: &Database, options: &Options, arriving: usize) -> Result<(usize, f64)> {
    let concurrency = options.main_concurrency();
    let connections = u32::try_from(concurrency + MORE_CONNECTIONS)?;
    let pool = database.pool(Path::Direct, connections).await?;
    let inbox = Inbox::builder(pool.clone())
        .source("orders", Preloaded::new(&Work::of(arriving)?))
        .register(handlers::charge_in_order::handler())
        .concurrency(concurrency)
        .build()
        .await?;
    let (monitor, mut per_second) = (inbox.monitor(), 0.0);
    // The small table must not run out of rows, regardless of `--seconds`.
    let enough = handlers::processed(inbox.monitor(), SMALL / 2 / (options.rounds + 1));
    let measuring = async {
        let started = Instant::now();
        let _ = tokio::time::timeout(Duration::from_secs_f64(options.seconds), enough).await;
        per_second = monitor.total().processed as f64 / started.elapsed().as_secs_f64();
    };
    inbox.run_until(measuring).await;
    pool.close().await;
    Ok((usize::try_from(monitor.total().processed)?, per_second))
}

impl fmt::Display for Table {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let cells = |cell: &dyn Fn(&Column) -> String| {
            Vec::from_iter(self.columns.iter().map(cell)).join(" | ")
        };
        let rate = |column: &Column| {
            let ratio = column.per_second / self.columns[0].per_second;
            format!("{:.0} ({ratio:.2})", column.per_second)
        };
        writeln!(f, "### {}\n", self.title)?;
        writeln!(
            f,
            "| | {} | plans |",
            cells(&|column| column.name.to_owned())
        )?;
        writeln!(f, "|{}", "---|".repeat(self.columns.len() + 2))?;
        writeln!(f, "| messages/s (ratio) | {} | |", cells(&rate))?;
        for name in BTreeSet::from_iter(self.columns.iter().flat_map(|column| column.plans.keys()))
        {
            let figures = cells(&|column| {
                column
                    .plans
                    .get(name)
                    .map_or("–".to_owned(), ToString::to_string)
            });
            let large = self.columns[1..]
                .iter()
                .filter_map(|column| column.plans.get(name));
            let scans = BTreeSet::from_iter(large.flat_map(|executions| executions.scans.clone()));
            writeln!(
                f,
                "| {name} | {figures} | {} |",
                Vec::from_iter(scans).join(", ")
            )?;
        }
        Ok(())
    }
}
