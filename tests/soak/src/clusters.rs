//! Kills or freezes the node of a broker's cluster that the services depend on, and measures the interruption.
//!
//! Each fault gets a new cluster. The clients keep their default timeouts, so the times are those that users can expect.

use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::{Duration, Instant};

use inbox_guarantees::servers::OwnServer;
use inbox_guarantees::{environment, kafka, rabbitmq, redis};
use inbox_runtime::brokers::kafka::Kafka;
use inbox_runtime::brokers::rabbitmq::{QueueKind, RabbitMq};
use inbox_runtime::brokers::redis::Redis;
use tokio::task::block_in_place;

use crate::failover::start_logging;
use crate::options::Options;
use crate::pair::Pair;

/// Orders per second.
const RATE: u32 = 20;

/// The orders that must be charged before a fault, and again after the node has returned.
const HEALTHY_ORDERS: i64 = 3 * RATE as i64;

/// The orders that must be charged during a fault. Redis demotes its old primary 11 seconds into a planned failover.
const FAULTY_ORDERS: i64 = 15 * RATE as i64;

#[derive(Debug, Clone, Copy, PartialEq)]
pub(crate) enum Cluster {
    RabbitMq,
    Kafka,
    Sentinel,
}

#[derive(Debug, Clone, Copy, PartialEq)]
enum Fault {
    Kill,
    Freeze,
    PlannedFailover,
}

impl Cluster {
    pub(crate) fn named(name: &str) -> Result<&'static [Self], String> {
        match name {
            "rabbitmq" => Ok(&[Self::RabbitMq]),
            "kafka" => Ok(&[Self::Kafka]),
            "redis" => Ok(&[Self::Sentinel]),
            "all" => Ok(&[Self::RabbitMq, Self::Kafka, Self::Sentinel]),
            _ => Err(format!(
                "--clusters {name}: expected rabbitmq, kafka, redis or all"
            )),
        }
    }

    /// Returns the cluster's name in `tests/services`.
    const fn name(self) -> &'static str {
        match self {
            Self::RabbitMq => "rabbitmq_cluster",
            Self::Kafka => "kafka_cluster",
            Self::Sentinel => "sentinel",
        }
    }

    const fn faults(self) -> &'static [Fault] {
        match self {
            Self::RabbitMq | Self::Kafka => &[Fault::Kill, Fault::Freeze],
            Self::Sentinel => &[Fault::Kill, Fault::Freeze, Fault::PlannedFailover],
        }
    }

    /// Starts the services on a replicated queue. Also returns the name of the node that leads it.
    async fn start_services(self, servers: &OwnServer) -> (Pair, &'static str) {
        match self {
            Self::RabbitMq => {
                let urls = servers.url("RABBITMQ_CLUSTER");
                // The node that declares a queue leads it, and the services also connect to the first node.
                let (first, _) = urls.split_once(',').expect("only one node");
                let queue = rabbitmq::TestQueue::on(first, QueueKind::Quorum, &[])
                    .await
                    .name;
                let broker = RabbitMq::new(&urls);
                let pair = Pair::start(broker.queue(&queue), broker.publisher(), &queue, RATE);
                (Box::pin(pair).await, "rabbitmq1")
            }
            Self::Kafka => {
                let topic = kafka::TestTopic::on(&servers.url("KAFKA_CLUSTER"), 1, &[]).await;
                let leader = ["kafka1", "kafka2", "kafka3"][topic.leader().await - 1];
                let broker = Kafka::new(&topic.brokers);
                let source = broker.topic(&topic.name).group(&topic.name);
                let pair = Pair::start(source, broker.publisher(), &topic.name, RATE);
                (Box::pin(pair).await, leader)
            }
            Self::Sentinel => {
                let key = redis::TestStream::on(servers.url("REDIS1_URL")).await.key;
                let broker = Redis::new(servers.url("REDIS_SENTINELS")).sentinel("inbox");
                let source = broker.stream(&key, redis::GROUP);
                let pair = Pair::start(source, broker.publisher(), &key, RATE);
                (Box::pin(pair).await, "redis1")
            }
        }
    }
}

/// The effect of a fault on the consumer.
#[derive(Default)]
struct Interruption {
    /// The longest time in which no newer order was charged.
    pause: Duration,
    /// The time from the fault to the end of that pause.
    resumed_after: Duration,
}

pub(crate) async fn run(options: &Options, clusters: &[Cluster]) -> ExitCode {
    let log_file = start_logging(&options.log);
    let mut table =
        "| cluster | fault | resumed after | longest pause | orders | lost | doubled |\n\
                     |---|---|---|---|---|---|---|"
            .to_owned();
    let mut code = ExitCode::SUCCESS;
    for &cluster in clusters {
        for &fault in cluster.faults() {
            let (row, is_good) = Box::pin(run_one(cluster, fault)).await;
            println!("{row}");
            table = format!("{table}\n{row}");
            if !is_good {
                code = ExitCode::FAILURE;
            }
        }
    }
    println!("\n{table}");
    if code == ExitCode::SUCCESS {
        let _ = std::fs::remove_file(log_file);
    } else {
        eprintln!("  help: the services' log is in {}", log_file.display());
    }
    code
}

/// Returns the table's row, and whether every order was charged once.
async fn run_one(cluster: Cluster, fault: Fault) -> (String, bool) {
    // After a panic or a signal, `tests/soak/run` destroys the servers in this directory, even if they are frozen.
    let folder = PathBuf::from(environment("INBOX_SOAK_SERVERS")).join("cluster");
    let servers = OwnServer::lent(cluster.name(), &folder);
    block_in_place(|| servers.again());
    let (mut pair, leader) = Box::pin(cluster.start_services(&servers)).await;
    let interruption = Box::pin(inject(fault, leader, &folder, &pair)).await;
    let drained = pair.drain().await;
    let mut verdict = Box::pin(pair.judge()).await;
    block_in_place(|| servers.run("destroy", &[]));

    let times = match &interruption {
        Ok(it) => format!("{:.1?} | {:.1?}", it.resumed_after, it.pause),
        Err(_) => "stalled | stalled".to_owned(),
    };
    verdict.wrong.extend(interruption.err().or(drained.err()));
    verdict.print_violations(&format!("{cluster:?}, {fault:?}"));
    let (orders, lost, doubled) = (verdict.chained, verdict.lost.len(), verdict.doubled.len());
    let row = format!("| {cluster:?} | {fault:?} | {times} | {orders} | {lost} | {doubled} |");
    (row, verdict.is_good())
}

/// Takes the leader away until the services work without it. Its return must do no harm either.
async fn inject(
    fault: Fault,
    leader: &'static str,
    folder: &Path,
    pair: &Pair,
) -> Result<Interruption, String> {
    let node = OwnServer::lent(leader, folder);
    pair.until_charged(1..=HEALTHY_ORDERS).await?;
    block_in_place(|| match fault {
        Fault::Kill => node.crash(),
        Fault::Freeze => node.pause(),
        Fault::PlannedFailover => node.run("failover", &[]),
    });
    let interruption = watch(pair, FAULTY_ORDERS).await;
    match fault {
        Fault::Kill => block_in_place(|| node.again()),
        Fault::Freeze => block_in_place(|| node.resume()),
        Fault::PlannedFailover if node.url("REDIS_PRIMARY") == leader => {
            return Err("the primary did not change, so the run proves nothing".to_owned());
        }
        Fault::PlannedFailover => {}
    }
    watch(pair, HEALTHY_ORDERS).await?;
    interruption
}

/// Follows the charges until they reach the last of the next `orders`.
async fn watch(pair: &Pair, orders: i64) -> Result<Interruption, String> {
    let (start, mut longest) = (Instant::now(), Interruption::default());
    let mut next = pair.placed().await + 1;
    let end = next + orders;
    while next < end {
        let since = Instant::now();
        pair.until_charged_from(next).await?;
        if since.elapsed() > longest.pause {
            (longest.pause, longest.resumed_after) = (since.elapsed(), start.elapsed());
        }
        next = pair.newest_charged().await + 1;
    }
    Ok(longest)
}
