//! Stops each broker under running services, and measures how soon after its return the services work again.
//!
//! The clients keep their default timeouts and backoffs. A time that grows with the outage means that something has
//! piled up in a client.

use std::process::ExitCode;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_util::future::{join_all, try_join_all};
use inbox_guarantees::environment;
use inbox_guarantees::servers::OwnServer;
use tokio::time::sleep;

use crate::broker::Broker;
use crate::failover::start_logging;
use crate::options::Options;
use crate::pair::Pair;
use crate::servers::run_blocking;

/// How long a broker stays stopped. Its shutdown and its startup add to the outage. The first outage should still end
/// within Kafka's session timeout of 45 seconds.
const STOPS: [Duration; 2] = [Duration::from_secs(30), Duration::from_secs(120)];

/// The goal for the time to the first message. It depends on the machine, so missing it does not fail the run.
const GOAL: Duration = Duration::from_secs(10);

/// The pairs of services on Kafka. Whether a client falls behind its own events is a race, so one proves little.
const KAFKA_PAIRS: usize = 8;

/// Orders per second, for each pair.
const RATE: u32 = 2;

/// The new orders that must be charged before an outage.
const HEALTHY_ORDERS: i64 = 3 * RATE as i64;

/// One broker, and the independent pairs of services that use it.
struct Case {
    broker: Broker,
    pairs: Vec<Pair>,
}

/// Runs the outages of all these brokers concurrently, and prints the results.
pub(crate) async fn run(options: &Options, brokers: &[Broker]) -> ExitCode {
    let log_file = start_logging(&options.log);
    let mut cases = Vec::new();
    for &broker in brokers {
        cases.push(Box::pin(Case::start(broker)).await);
    }
    let results = join_all(cases.iter_mut().map(Case::interrupt)).await;

    let mut code = ExitCode::SUCCESS;
    let mut times = "| broker | outage | tries | first message after | over the goal |\n\
                     |---|---:|---:|---:|---:|"
        .to_owned();
    let mut orders = "| broker | orders | lost | doubled |\n|---|---:|---:|---:|".to_owned();
    for (Case { broker, pairs }, (rows, stall)) in cases.into_iter().zip(results) {
        let name = broker.name();
        times.extend(rows.iter().map(|row| format!("\n{row}")));
        if let Err(stall) = stall {
            eprintln!("error: {name} stalled: {stall}");
            code = ExitCode::FAILURE;
        }
        let (mut placed, mut lost, mut doubled) = (0, 0, 0);
        for verdict in join_all(pairs.into_iter().map(Pair::judge)).await {
            verdict.print_violations(name);
            placed += verdict.chained;
            lost += verdict.lost.len();
            doubled += verdict.doubled.len();
            if !verdict.is_good() {
                code = ExitCode::FAILURE;
            }
        }
        orders += &format!("\n| {name} | {placed} | {lost} | {doubled} |");
    }
    println!("\n{orders}\n\n{times}\n");
    println!(
        "The goal is {GOAL:?}. After an outage of more than 45s, Kafka first waits that long for the old sessions."
    );
    if code == ExitCode::SUCCESS {
        let _ = std::fs::remove_file(log_file);
    } else {
        eprintln!("  help: the services' log is in {}", log_file.display());
    }
    code
}

impl Case {
    async fn start(broker: Broker) -> Self {
        let count = match broker {
            Broker::Kafka => KAFKA_PAIRS,
            _ => 1,
        };
        let mut pairs = Vec::new();
        for _ in 0..count {
            pairs.push(Pair::on(&broker.create_queue().await, RATE).await);
        }
        Self { broker, pairs }
    }

    /// Performs each outage, and drains the services. Returns a row for each outage before any stall, and that stall.
    async fn interrupt(&mut self) -> (Vec<String>, Result<(), String>) {
        let (mut rows, mut result) = (Vec::new(), Ok(()));
        for stop in STOPS {
            result = Box::pin(self.measure(stop)).await.map(|row| rows.push(row));
            if result.is_err() {
                break;
            }
        }
        // Also after a stall, so that late orders do not count as lost.
        let drained = try_join_all(self.pairs.iter_mut().map(Pair::drain)).await;
        (rows, result.and(drained.map(drop)))
    }

    /// Keeps the broker stopped for `stop`, and returns the table's row.
    async fn measure(&self, stop: Duration) -> Result<String, String> {
        let name = self.broker.name();
        let server = Arc::new(OwnServer::lent(name, environment("INBOX_SOAK_SERVERS")));
        try_join_all(self.pairs.iter().map(until_healthy)).await?;

        eprintln!("{name}: stopping for {stop:?}");
        let began = Instant::now();
        // The SQS emulator would lose its messages in a crash.
        run_blocking(&server, OwnServer::stop).await;
        let placed = join_all(self.pairs.iter().map(Pair::placed)).await;
        sleep(stop).await;
        run_blocking(&server, OwnServer::again).await;
        let (outage, returned) = (began.elapsed().as_secs(), Instant::now());
        eprintln!("{name}: back after {outage}s");

        // Only an order from the outage shows that both the relay and the source have resumed.
        let pairs = self.pairs.iter().zip(placed);
        let waits = try_join_all(pairs.map(|(pair, placed)| async move {
            pair.until_charged_from(placed + 1).await?;
            let wait = returned.elapsed();
            eprintln!("{name}: first message after {wait:.1?}");
            Ok::<_, String>(wait)
        }));
        let mut waits = waits.await?;
        waits.sort();
        let range = match waits[..] {
            [least, .., most] => format!("{:.1} to {:.1}", least.as_secs_f64(), most.as_secs_f64()),
            _ => format!("{:.1}", waits[0].as_secs_f64()),
        };
        let slow = waits.iter().filter(|wait| **wait > GOAL).count();
        let tries = waits.len();
        Ok(format!(
            "| {name} | {outage} s | {tries} | {range} s | {slow} |"
        ))
    }
}

/// Waits until nothing is left of an earlier outage, and new orders flow.
async fn until_healthy(pair: &Pair) -> Result<(), String> {
    pair.until_charged(1..=pair.placed().await + HEALTHY_ORDERS)
        .await
}
