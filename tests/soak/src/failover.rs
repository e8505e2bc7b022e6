//! Fails over the databases of two chained services under load, and then accounts for every order.
//!
//! ```text
//! orders ─► broker ─► billing (inline) ─► outbox, broker ─► receipts (stored mode)
//! ```
//!
//! Each service has its own primary and standby. On a shared one, a failover would undo a receipt together with its
//! charge, and hide that the charge was sent too early.

use std::collections::HashMap;
use std::fs::File;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicI64, Ordering::SeqCst};
use std::time::{Duration, Instant};

use fastrand::Rng;
use inbox_guarantees::rabbitmq::TestQueue;
use inbox_guarantees::replication::{Cluster, Replication, STANDBY};
use inbox_guarantees::servers::OwnServer;
use inbox_guarantees::{OrderPlaced, Running, TestDatabase as _, environment, unique};
use inbox_runtime::brokers::rabbitmq::{QueueKind, RabbitMq};
use inbox_runtime::config::Durability;
use inbox_runtime::monitor::Monitor;
use inbox_runtime::testing::TimeLimit;
use inbox_runtime::{Envelope, Inbox, InboxBuilder, State, Tx, inbox_handler};
use serde::{Deserialize, Serialize};
use sqlx::Postgres;
use tokio::task::block_in_place;
use tokio::time::{MissedTickBehavior, sleep};
use tracing_subscriber::EnvFilter;

use crate::options::Options;
use crate::verdict::Verdict;

const SERVICES: [&str; 2] = ["billing", "receipts"];

/// The delay of the replication links.
const LAG: Duration = Duration::from_millis(30);

/// How long the chain may take to make progress.
const LIMIT: Duration = Duration::from_secs(45);

const POLL: Duration = Duration::from_millis(50);

#[derive(Debug, Clone, Copy)]
enum Failover {
    Killed,
    /// The address moves, while open connections stay with the old primary.
    LeftAlive,
    LinkCutFirst,
}

impl Failover {
    /// Three kinds and two services give all six combinations in turn.
    const ALL: [Self; 3] = [Self::Killed, Self::LeftAlive, Self::LinkCutFirst];

    const fn describe(self) -> &'static str {
        match self {
            Self::Killed => "was killed",
            Self::LeftAlive => "stayed alive",
            Self::LinkCutFirst => "lost its link, then was killed",
        }
    }

    /// `alone` is how long the old primary works without a standby.
    async fn perform(self, cluster: &mut Cluster, alone: Duration) {
        match self {
            Self::Killed => cluster.fail_over(),
            Self::LeftAlive => {
                cluster.promote();
                cluster.move_address();
                sleep(alone).await;
                cluster.new_standby();
            }
            Self::LinkCutFirst => {
                cluster.cut_link();
                sleep(alone).await;
                cluster.fail_over();
            }
        }
    }
}

#[derive(Debug, Serialize, Deserialize)]
struct Charged {
    order: OrderPlaced,
    /// Differs between two runs of the handler, which reveals a receipt for a charge that was undone.
    charge: String,
}

#[inbox_handler(consumer = "billing")]
async fn charge_order(
    order: OrderPlaced,
    tx: &mut Tx<Postgres>,
    State(queue): State<String>,
) -> sqlx::Result<()> {
    let charge = unique("charge");
    Postgres::bill(tx, &order, &charge).await?;
    let charged = Charged { order, charge };
    tx.publish(queue, &charged).await?;
    Ok(())
}

#[inbox_handler(consumer = "receipts", mode = "stored")]
async fn write_receipt(charged: Charged, tx: &mut Tx<Postgres>) -> sqlx::Result<()> {
    Postgres::bill(tx, &charged.order, &charged.charge).await
}

/// Publishes orders, whose amounts are their numbers from 1.
struct Load {
    queue: TestQueue,
    placed: AtomicI64,
    is_over: AtomicBool,
}

impl Load {
    async fn produce(self: Arc<Self>, rate: u32) {
        let mut ticks = tokio::time::interval(Duration::from_secs(1) / rate);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        while !self.is_over.load(SeqCst) {
            ticks.tick().await;
            let number = self.placed.fetch_add(1, SeqCst) + 1;
            // The account has no row, so that handlers do not wait for each other's lock.
            let payload = format!(r#"{{"account":"guest","amount":{number}}}"#);
            let order = Envelope::new(payload).id(format!("order-{number}"));
            // A duplicate finds a claim that the standby may not have yet.
            if number % 5 == 0 {
                self.queue.publish(order.clone()).await;
            }
            self.queue.publish(order).await;
        }
    }
}

/// Runs the failovers and prints the result.
pub(crate) async fn run(options: &Options, failovers: u32) -> ExitCode {
    let log_file = start_logging(&options.log);
    let mut clusters = [cluster(SERVICES[0]).await, cluster(SERVICES[1]).await];
    let charges = TestQueue::new(QueueKind::Quorum).await;
    let load = Arc::new(Load {
        queue: TestQueue::new(QueueKind::Quorum).await,
        placed: AtomicI64::new(0),
        is_over: AtomicBool::new(false),
    });
    let [counted, named] = match options.standby_durability {
        true => [
            Durability::standbys(1),
            Durability::named_standbys([STANDBY]),
        ],
        false => [Durability::primary(), Durability::primary()],
    };
    let billing = Inbox::builder(clusters[0].pool(SERVICES[0], 10))
        .source("orders", load.queue.source())
        .register(charge_order::handler())
        .state(charges.name.clone())
        .relay(RabbitMq::new(environment("AMQP_URL")).publisher())
        .durability(counted);
    let receipts = Inbox::builder(clusters[1].pool(SERVICES[1], 10))
        .source("charges", charges.source())
        .register(write_receipt::handler())
        .durability(named);
    let services = [start(billing).await, start(receipts).await];
    let producer = tokio::spawn(Arc::clone(&load).produce(options.rate));

    let (mut rng, mut verdict) = (Rng::with_seed(options.seed), Verdict::default());
    let (begin, mut done) = (Instant::now(), 0);
    let mut plan = Failover::ALL.into_iter().cycle().zip((0..2_usize).cycle());
    let mut is_flowing = has_caught_up(&load, &clusters[1]).await;
    while is_flowing
        && done < failovers
        && let Some((failover, service)) = plan.next()
    {
        sleep(Duration::from_millis(rng.u64(..200))).await;
        let alone = Duration::from_millis(rng.u64(100..500));
        failover.perform(&mut clusters[service], alone).await;
        done += 1;
        is_flowing = has_caught_up(&load, &clusters[1]).await;
        eprintln!(
            "{:>4} s: failover {done} of {failovers}, {} orders; the primary of {} {}",
            begin.elapsed().as_secs(),
            load.placed.load(SeqCst),
            SERVICES[service],
            failover.describe(),
        );
    }
    if !is_flowing {
        let alerts = services
            .each_ref()
            .map(|(_, monitor)| monitor.health().alerts);
        let stall = format!("the chain stalled after {done} failovers, with the alerts {alerts:?}");
        verdict.wrong.push(stall);
    }

    load.is_over.store(true, SeqCst);
    producer.await.expect("the producer panicked");
    let placed = load.placed.load(SeqCst);
    drain(&clusters, [&load.queue, &charges], placed).await;
    for (running, _) in services {
        running.stop().await;
    }
    let ledgers = [ledger(&clusters[0]).await, ledger(&clusters[1]).await];
    let orphans = account(placed, &ledgers, &mut verdict);
    for (name, cluster) in SERVICES.iter().zip(&clusters) {
        for text in cluster.sandbox.dead_letter_texts().await {
            verdict
                .wrong
                .push(format!("{name} has a dead letter: {text}"));
        }
    }
    println!(
        "\n{done} failovers, {placed} orders: {} lost, {} duplicated, {orphans} receipts without their charge",
        verdict.lost.len(),
        verdict.doubled.len(),
    );
    if verdict.is_good() {
        let _ = std::fs::remove_file(log_file);
        return ExitCode::SUCCESS;
    }
    verdict.print_violations("failovers");
    eprintln!("  help: the services' log is in {}", log_file.display());
    if !options.standby_durability {
        eprintln!("  help: this is expected with --primary-durability");
    }
    ExitCode::FAILURE
}

/// Writes the log of the services in this process to a new file, and returns its path.
pub(crate) fn start_logging(filter: &str) -> PathBuf {
    let path = std::env::temp_dir().join(unique("inbox-soak") + ".log");
    let file = File::create(&path).expect("no log file");
    tracing_subscriber::fmt()
        .with_ansi(false)
        .with_env_filter(EnvFilter::new(filter))
        .with_writer(Arc::new(file))
        .init();
    path
}

/// Starts a service's servers in a directory that `tests/soak/run` deletes.
async fn cluster(service: &str) -> Cluster {
    let folder = Path::new(&environment("INBOX_SOAK_SERVERS")).join(service);
    let primary = OwnServer::lent("postgres", folder);
    block_in_place(|| primary.again());
    let cluster = Cluster::around(primary, Replication::Asynchronous).await;
    cluster.link_with_delay(LAG);
    cluster
}

async fn start(builder: InboxBuilder<Postgres>) -> (Running, Monitor) {
    let builder = builder
        .concurrency(2)
        .poll_interval(Duration::from_millis(200))
        // Short, because a failover can bring back a lease that had ended.
        .lease(Duration::from_secs(3));
    let inbox = builder.build().await.expect("a service did not start");
    let monitor = inbox.monitor();
    (Running::start(inbox), monitor)
}

/// Waits until a new order has passed through both services, so that the next failover hits work in flight.
async fn has_caught_up(load: &Load, receipts: &Cluster) -> bool {
    let (placed, mut time_limit) = (load.placed.load(SeqCst), TimeLimit::new(LIMIT));
    let newest = "SELECT amount FROM ledger ORDER BY id DESC LIMIT 1";
    while time_limit.has_time_left() {
        if Postgres::number(&receipts.sandbox.pool, newest).await > placed {
            return true;
        }
        sleep(POLL).await;
    }
    false
}

/// Waits until every order has a receipt and no work is left, or until the services stop making progress.
async fn drain(clusters: &[Cluster; 2], queues: [&TestQueue; 2], placed: i64) {
    let unfinished = "SELECT (SELECT count(*) FROM inbox_outbox WHERE status <> 'sent') \
                      + (SELECT count(*) FROM inbox_messages WHERE status <> 'done')";
    let booked = "SELECT count(DISTINCT amount) FROM ledger";
    let (mut last, mut time_limit) = (Vec::new(), TimeLimit::new(LIMIT));
    while time_limit.has_time_left() {
        let mut left = Vec::new();
        for (cluster, queue) in clusters.iter().zip(queues) {
            left.push(i64::from(queue.seen().await.ready));
            left.push(placed - Postgres::number(&cluster.sandbox.pool, booked).await);
            left.push(Postgres::number(&cluster.sandbox.pool, unfinished).await);
        }
        if left.iter().all(|count| *count == 0) {
            return;
        }
        if left != last {
            (last, time_limit) = (left, TimeLimit::new(LIMIT));
        }
        sleep(4 * POLL).await;
    }
}

/// The order number and the charge of each row.
type Ledger = Vec<(i64, String)>;

async fn ledger(cluster: &Cluster) -> Ledger {
    sqlx::query_as("SELECT amount, msg_id FROM ledger")
        .fetch_all(&cluster.sandbox.pool)
        .await
        .expect("no ledger")
}

/// Adds the violations in the ledgers of both services to `verdict`. Returns the number of receipts without a charge.
fn account(placed: i64, ledgers: &[Ledger; 2], verdict: &mut Verdict) -> usize {
    let mut orders: HashMap<i64, [Vec<&str>; 2]> = HashMap::new();
    for (service, ledger) in ledgers.iter().enumerate() {
        for (number, charge) in ledger {
            orders.entry(*number).or_default()[service].push(charge.as_str());
        }
    }
    let mut orphans = 0;
    for number in 1..=placed {
        let [charges, receipts] = orders.remove(&number).unwrap_or_default();
        let found =
            || format!("order {number} has the charges {charges:?} and the receipts {receipts:?}");
        if charges.is_empty() || receipts.is_empty() {
            verdict.lost.push(found());
        }
        if charges.len() > 1 || receipts.len() > 1 {
            verdict.doubled.push(found());
        }
        if receipts.iter().any(|charge| !charges.contains(charge)) {
            verdict.wrong.push(found());
            orphans += 1;
        }
    }
    orphans
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_kind_of_fault_is_found() {
        for (charges, receipts, faults) in [
            ("a", "a", [0, 0, 0]),
            ("", "", [1, 0, 0]),
            ("a", "", [1, 0, 0]),
            ("", "a", [1, 0, 1]),
            ("a b", "a", [0, 1, 0]),
            ("a", "a a", [0, 1, 0]),
            ("b", "a", [0, 0, 1]),
        ] {
            let rows = |text: &str| -> Ledger {
                let charges = text.split_whitespace();
                charges.map(|charge| (1, charge.to_owned())).collect()
            };
            let mut verdict = Verdict::default();
            let orphans = account(1, &[rows(charges), rows(receipts)], &mut verdict);
            let found = [verdict.lost.len(), verdict.doubled.len(), orphans];
            assert_eq!(found, faults, "{charges:?}, {receipts:?}");
            assert_eq!(verdict.is_good(), faults == [0; 3]);
        }
    }
}
