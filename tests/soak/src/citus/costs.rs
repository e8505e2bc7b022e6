//! Measures what a message costs on each node of a Citus cluster.
//!
//! Counting statements takes CPU time, so the counts and the times come from separate messages.

use std::ops::Range;
use std::process::ExitCode;
use std::time::Duration;

use futures_util::future::join_all;
use inbox_guarantees::citus::{self, Layout};
use inbox_guarantees::{Running, Sandbox, TestDatabase as _, all_acked, environment, eventually};
use inbox_runtime::Inbox;
use inbox_runtime::brokers::memory::MemoryBroker;
use inbox_runtime::config::RetryPolicy;
use sqlx::{PgPool, Postgres};

use super::handlers::{BURST, CREATE_JOURNAL, Isolation, KINDS, UNFINISHED, message, register};
use super::node::Node;

/// The message numbers of each phase. Every 400 messages cover all tenants.
const WARM_UP: Range<usize> = 0..200;
const COUNTED: Range<usize> = 200..600;
const TIMED: Range<usize> = 600..2600;

/// Prints the costs per message.
pub(crate) async fn run() -> ExitCode {
    let nodes = Node::all();
    for node in &nodes {
        Postgres::run(&node.admin, "CREATE EXTENSION pg_stat_statements").await;
    }
    println!(
        "Per message. `all` is the sum of the workers, and `max` is the busiest one.\n\n\
         {:48}statements              CPU time, microseconds\n\
         layout       handler      workers  PREPAREs  coord.     all     max  coord.     all     max",
        ""
    );
    let plain = Sandbox::on_server(&citus::admin_urls()[0], &environment("CITUS_URL"), 10).await;
    measure("no Citus", plain, &KINDS[..2], &nodes[..1]).await;
    for layout in Layout::ALL {
        for (workers, kinds) in [(1, &KINDS[..2]), (2, &KINDS[..]), (4, &KINDS[..2])] {
            let database = citus::empty_database().await;
            let superuser = PgPool::connect_lazy_with(database.clone().username("postgres"));
            let shrink = format!(
                "SELECT citus_set_node_property(nodename, nodeport, 'shouldhaveshards', false)
                 FROM pg_dist_node WHERE groupid > {workers}"
            );
            Postgres::run(&superuser, &shrink).await;
            superuser.close().await;
            let sandbox = Sandbox::on_citus(database, layout, 10).await;
            measure(&layout.to_string(), sandbox, kinds, &nodes[..=workers]).await;
        }
    }
    ExitCode::SUCCESS
}

/// Prints a row for each of `kinds`.
async fn measure(layout: &str, sandbox: Sandbox<Postgres>, kinds: &[&'static str], nodes: &[Node]) {
    Postgres::run(&sandbox.pool, CREATE_JOURNAL).await;
    // A sequence writes on the coordinator for one value in 33, and that transaction commits in two phases.
    Postgres::run(&sandbox.pool, "ALTER TABLE ledger DROP id").await;
    let (broker, downstream) = (MemoryBroker::new(), MemoryBroker::new());
    for &kind in kinds {
        let inbox = register(
            Inbox::builder(sandbox.pool.clone()),
            Isolation::ReadCommitted,
            "elsewhere",
            if kind == "shared" { BURST } else { 1 },
        )
        .source("orders", broker.queue("orders"))
        .relay(downstream.clone())
        .retry(RetryPolicy::default().first_delay(Duration::from_millis(10)));
        let running = Running::start(inbox.build().await.expect("no inbox"));
        let process = async |numbers: Range<usize>| {
            numbers.for_each(|number| broker.publish("orders", message(number, &[kind])));
            all_acked(&broker).await;
            let is_done = || async {
                // Frequent polling would add to the coordinator's CPU time.
                tokio::time::sleep(Duration::from_millis(100)).await;
                Postgres::number(&sandbox.pool, UNFINISHED).await == 0
            };
            eventually("the stored and outgoing messages", is_done).await;
        };
        process(WARM_UP).await;

        for node in nodes {
            node.set("pg_stat_statements.track", "top").await;
            Postgres::run(&node.admin, "SELECT pg_stat_statements_reset()").await;
        }
        process(COUNTED).await;
        let prepares = join_all(
            nodes
                .iter()
                .map(|node| calls(node, "PREPARE TRANSACTION %")),
        )
        .await;
        let statements = join_all(nodes.iter().map(|node| calls(node, "%"))).await;
        for node in nodes {
            node.set("pg_stat_statements.track", "none").await;
        }

        let before = join_all(nodes.iter().map(cpu_microseconds)).await;
        process(TIMED).await;
        let after = join_all(nodes.iter().map(cpu_microseconds)).await;
        let cpu = Vec::from_iter(
            after
                .iter()
                .zip(before)
                .map(|(after, before)| after - before),
        );
        running.stop().await;

        let rows = sandbox.ledger_rows(kind).await;
        assert_eq!(rows.try_into(), Ok(TIMED.end), "ledger rows of {kind}");
        println!(
            "{layout:13}{kind:13}{:7}{:10.2}{}{}",
            nodes.len() - 1,
            per_message(prepares.iter().sum(), &COUNTED),
            columns(&statements, &COUNTED, 2),
            columns(&cpu, &TIMED, 0),
        );
    }
    sandbox.pool.close().await;
}

/// Formats the coordinator's value, the sum of the workers' values and their maximum.
fn columns(by_node: &[i64], messages: &Range<usize>, decimals: usize) -> String {
    let workers = by_node[1..].iter().copied();
    [
        by_node[0],
        workers.clone().sum(),
        workers.max().unwrap_or(0),
    ]
    .map(|total| format!("{:8.decimals$}", per_message(total, messages)))
    .concat()
}

#[allow(clippy::cast_precision_loss)] // The numbers are small.
fn per_message(total: i64, messages: &Range<usize>) -> f64 {
    total as f64 / messages.len() as f64
}

/// Counts the application's statements that are like `pattern`, except for [`UNFINISHED`].
async fn calls(node: &Node, pattern: &str) -> i64 {
    let sql = format!(
        "SELECT sum(calls) FROM pg_stat_statements
         WHERE userid = 'inbox'::regrole AND query LIKE '{pattern}' AND query NOT LIKE '%AS unfinished_work%'"
    );
    Postgres::number(&node.admin, &sql).await
}

/// Returns the CPU time of all processes of a node, including those that have exited.
async fn cpu_microseconds(node: &Node) -> i64 {
    // Fields 14 to 17 are the user and system time of a process and of its exited children, in hundredths of a second.
    const CPU: &str = r"
        SELECT sum(ticks::bigint) * 10000
        FROM (SELECT pid::text FROM pg_stat_activity
              UNION SELECT split_part(pg_read_file('postmaster.pid'), E'\n', 1)) AS processes,
            unnest((string_to_array(pg_read_file('/proc/' || pid || '/stat', 0, 1000, true), ' '))[14:17]) AS ticks";
    Postgres::number(&node.admin, CPU).await
}
