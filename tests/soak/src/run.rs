//! One run on one database.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use fastrand::Rng;
use futures_util::future::{join_all, join4};
use inbox_guarantees::rabbitmq::TestQueue;
use inbox_guarantees::servers::OwnServer;
use inbox_guarantees::{Sandbox, environment, unique};
use inbox_runtime::brokers::QueueKind;
use inbox_runtime::testing::TimeLimit;
use tokio::sync::watch;
use tokio::time::Instant;

use crate::chain::Chain;
use crate::consume::Config;
use crate::counts::{Counts, Happened};
use crate::database::{Engine, SoakDatabase};
use crate::fleet::Fleet;
use crate::message::{ACCOUNTS, Expected, Message, PLACES, account, account_name};
use crate::options::Options;
use crate::producer::Producer;
use crate::progress;
use crate::servers::{Victim, strike};
use crate::tally::Tally;
use crate::verdict::{Verdict, judge, outcomes};
use crate::world::World;

/// How long to wait for a new outcome before giving up on the missing ones.
const LIMIT: Duration = Duration::from_secs(30);

/// The processes are considered idle when none has reported for this long.
const QUIET: Duration = Duration::from_millis(500);

/// Every nth message is published again after all messages are finished.
const LONG_AFTER: usize = 8;

/// Messages per second during the [`World`] faults, in addition to the backlog from the kills.
const RATE_IN_THE_WORLD: u32 = 30;

/// The result of a run.
#[derive(Debug)]
pub(crate) struct Report {
    pub(crate) engine: Engine,
    pub(crate) happened: Happened,
    pub(crate) verdict: Verdict,
    /// The consumers' log, which is only kept if the run failed.
    pub(crate) log_file: Option<PathBuf>,
}

struct Run<Db: SoakDatabase> {
    sandbox: Sandbox<Db>,
    queues: Vec<TestQueue>,
    producer: Producer,
    fleet: Fleet,
    counts: Arc<Counts>,
}

/// Injects faults while messages are handled, drains the backlog, and checks every message's outcome.
pub(crate) async fn run<Db: SoakDatabase>(options: &Options) -> Report {
    let counts = Arc::<Counts>::default();
    let folder = environment("INBOX_SOAK_SERVERS");
    let lend = |name| Arc::new(OwnServer::lent(name, &folder));
    let broker = lend("rabbitmq");
    let amqp = broker.url("AMQP_URL");

    let mut run = Run::<Db>::prepare(options, &amqp, &counts).await;
    let chain = Chain::<Db>::prepare(&run.fleet.config).await;
    let log_file = run.fleet.log_file().to_owned();
    let progress = tokio::spawn(progress::show(Db::ENGINE, Arc::clone(&counts)));

    // The broker takes seconds to restart and nothing runs without it, so its first fault comes later.
    let time = options.time_for_each();
    let mut victims = vec![Victim {
        server: broker,
        peace: (time / 2).min(Duration::from_secs(8))..(time * 3 / 4).min(Duration::from_secs(15)),
    }];
    victims.extend(Db::SERVER.map(|name| Victim {
        server: lend(name),
        peace: Duration::from_millis(500)..Duration::from_secs(4),
    }));
    let outage_file = &run.fleet.config.outage_file;
    std::fs::write(outage_file, "").expect("failed to start the outage");
    let (over, end) = watch::channel(false);
    let blows = async {
        let mut messages = run.under_fire(options, victims).await;
        run.in_the_world(options, &mut messages).await;
        over.send_replace(true);
        messages
    };
    let (messages, ()) = tokio::join!(blows, chain.live_and_die(options.seed, end));
    std::fs::remove_file(outage_file).expect("failed to end the outage");
    let mut left = run.drain(&messages).await;
    let mut verdict = judge(&run.sandbox, &messages).await;
    if left.is_empty() && verdict.is_good() {
        run.producer
            .publish(messages.iter().step_by(LONG_AFTER))
            .await;
        left = run.drain(&messages).await;
        verdict = judge(&run.sandbox, &messages).await;
    }
    chain.drain(&mut verdict).await;
    verdict.wrong.append(&mut left);
    verdict.wrong.append(&mut counts.now().unexpected_exits);
    Db::assert_clean(&run.sandbox.pool).await;

    progress.abort();
    let happened = counts.now().clone();
    progress::done(Db::ENGINE, &happened);
    let log_file = if verdict.is_good() {
        let _ = std::fs::remove_file(log_file);
        None
    } else {
        run.sandbox.keep();
        Some(log_file)
    };
    Report {
        engine: Db::ENGINE,
        happened,
        verdict,
        log_file,
    }
}

impl<Db: SoakDatabase> Run<Db> {
    async fn prepare(options: &Options, amqp: &str, counts: &Arc<Counts>) -> Self {
        let sandbox = Db::fresh(4).await;
        Db::install_clock(&sandbox.pool).await;
        for consumer in PLACES.iter().flat_map(|place| place.consumers) {
            let rows: Vec<String> = (0..ACCOUNTS)
                .map(|number| format!("('{}', 0)", account(consumer, &account_name(number))))
                .collect();
            let sql = format!(
                "INSERT INTO accounts (id, balance) VALUES {}",
                rows.join(", ")
            );
            Db::run(&sandbox.pool, &sql).await;
        }
        let queues = join_all(
            PLACES
                .iter()
                .map(|_| TestQueue::on(amqp, QueueKind::Quorum, &[])),
        )
        .await;
        let names: Vec<String> = queues.iter().map(|queue| queue.name.clone()).collect();
        let config = Config {
            engine: Db::ENGINE,
            service: None,
            rollover: None,
            citus: None,
            database: sandbox.url.clone(),
            amqp: amqp.to_owned(),
            queues: names.clone(),
            outage_file: PathBuf::from(environment("INBOX_SOAK_SERVERS")).join("outage"),
            seed: 0,
            dies_at: None,
            log_file: std::env::temp_dir()
                .join(unique("inbox-soak"))
                .with_extension("log"),
            log: options.log.clone(),
        };
        Self {
            sandbox,
            queues,
            producer: Producer::new(amqp, names, Arc::clone(counts)),
            fleet: Fleet::new(config, Arc::clone(counts), options.killers),
            counts: Arc::clone(counts),
        }
    }

    /// Produces while processes and servers are killed. Afterward, all servers are running and all processes have
    /// ended.
    async fn under_fire(&self, options: &Options, victims: Vec<Victim>) -> Vec<Message> {
        let mut rng = Rng::with_seed(options.seed);
        let time = options.time_for_each();
        let (over, end) = watch::channel(false);
        let messages = self.producer.produce(
            rng.fork(),
            options.rate,
            options.killers,
            0,
            Instant::now() + time,
        );
        let servers = victims
            .into_iter()
            .map(|victim| strike(victim, rng.fork(), Arc::clone(&self.counts), end.clone()));
        let servers: Vec<_> = servers.collect();
        let processes =
            (0..Db::PROCESSES).map(|_| self.fleet.clone().live_and_die(rng.fork(), end.clone()));
        let timer = async {
            tokio::time::sleep(time).await;
            over.send_replace(true);
        };
        let (messages, _, _, ()) =
            join4(messages, join_all(servers), join_all(processes), timer).await;
        messages
    }

    /// Produces more messages during the [`World`] faults. No process is killed, because a restart would hide stale
    /// state.
    async fn in_the_world(&self, options: &Options, messages: &mut Vec<Message>) {
        let mut fleet = self.fleet.clone();
        let world = World::around(&mut fleet.config, &self.sandbox, &self.counts).await;
        let (over, end) = watch::channel(false);
        let processes = join_all((0..Db::PROCESSES).map(|_| fleet.clone().live(end.clone())));
        let producing = async {
            let mut rng = Rng::with_seed(!options.seed);
            while !*end.borrow() {
                let until = Instant::now() + Duration::from_secs(1);
                let more = self.producer.produce(
                    rng.fork(),
                    RATE_IN_THE_WORLD,
                    false,
                    messages.len(),
                    until,
                );
                messages.extend(more.await);
            }
        };
        let striking = async {
            world.strike().await;
            over.send_replace(true);
        };
        tokio::join!(processes, producing, striking);
    }

    /// Runs processes until the queues are drained, and stops them. Describes any messages left at the timeout.
    async fn drain(&mut self, messages: &[Message]) -> Vec<String> {
        for queue in std::mem::take(&mut self.queues) {
            // The queue's connection was lost when the broker restarted.
            self.queues.push(queue.after_restart().await);
        }
        let expected = messages
            .iter()
            .flat_map(Message::expected)
            .filter(|(_, expected)| *expected != Expected::Dead("invalid_id"))
            .count();
        let mut time_limit = TimeLimit::new(2 * LIMIT);
        loop {
            let (over, end) = watch::channel(false);
            let processes =
                (0..Db::PROCESSES).map(|_| tokio::spawn(self.fleet.clone().live(end.clone())));
            let processes: Vec<_> = processes.collect();
            self.until_quiet(expected).await;
            over.send_replace(true);
            for process in processes {
                process.await.expect("a process did not shut down");
            }
            let mut left = Vec::new();
            for (queue, place) in self.queues.iter().zip(PLACES) {
                match queue.left().await {
                    0 => {}
                    // Shutdown nacks any duplicates that were still waiting.
                    messages => left.push(format!(
                        "{messages} messages are left in the queue of {}",
                        place.name
                    )),
                }
            }
            if left.is_empty() || !time_limit.has_time_left() {
                return left;
            }
        }
    }

    /// Waits until all expected outcomes exist, the queues are empty and the processes are idle, or until progress
    /// stops.
    async fn until_quiet(&self, expected: usize) {
        let mut last = (0, Tally::default());
        let mut since = Instant::now();
        let mut time_limit = TimeLimit::new(LIMIT);
        while time_limit.has_time_left() {
            let now = (outcomes(&self.sandbox).await, self.counts.now().tally);
            if now != last {
                (last, since) = (now, Instant::now());
                time_limit = TimeLimit::new(LIMIT);
            }
            let mut ready = 0;
            for queue in &self.queues {
                ready += queue.seen().await.ready;
            }
            if now.0 >= expected && ready == 0 && since.elapsed() > QUIET {
                return;
            }
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    }
}
