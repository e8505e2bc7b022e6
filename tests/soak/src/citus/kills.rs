//! Kills the nodes of a Citus cluster and moves its shards under load, and then accounts for every message.

use std::collections::{BTreeMap, HashMap};
use std::process::ExitCode;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::SeqCst};
use std::time::Duration;

use fastrand::Rng;
use futures_util::future::join_all;
use inbox_guarantees::citus::{self, Layout};
use inbox_guarantees::rabbitmq::TestQueue;
use inbox_guarantees::{Sandbox, TestDatabase as _};
use inbox_runtime::brokers::rabbitmq::QueueKind;
use inbox_runtime::testing::TimeLimit;
use sqlx::{PgPool, Postgres};
use tokio::sync::watch;
use tokio::time::sleep;

use super::faults::Fault;
use super::handlers::{BURST, CREATE_JOURNAL, Isolation, KINDS, UNFINISHED, address, message};
use super::node::Node;
use crate::broker::Broker;
use crate::consume::{Config, Role};
use crate::counts::Counts;
use crate::database::Engine;
use crate::fleet::Fleet;
use crate::options::Options;
use crate::verdict::Verdict;

/// How long the run may take to make progress.
const LIMIT: Duration = Duration::from_secs(90);

const POLL: Duration = Duration::from_millis(100);

/// How often a fault may miss its moment.
const TRIES: usize = 30;

/// The number of messages for each fault.
const MESSAGES_PER_FAULT: usize = 200;

/// Divides at least `messages` among both layouts and both isolation levels, and prints the results.
pub(crate) async fn run(options: &Options, messages: usize) -> ExitCode {
    let (mut code, mut rng) = (ExitCode::SUCCESS, Rng::with_seed(options.seed));
    for layout in Layout::ALL {
        for isolation in [Isolation::ReadCommitted, Isolation::Serializable] {
            if !run_one(options, layout, isolation, messages.div_ceil(4), &mut rng).await {
                code = ExitCode::FAILURE;
            }
        }
    }
    code
}

async fn run_one(
    options: &Options,
    layout: Layout,
    isolation: Isolation,
    messages: usize,
    rng: &mut Rng,
) -> bool {
    let sandbox = Sandbox::on_citus(citus::empty_database().await, layout, 2).await;
    Postgres::run(&sandbox.pool, CREATE_JOURNAL).await;
    let load = Arc::new(Load {
        queue: TestQueue::new(QueueKind::Classic).await,
        produced: AtomicUsize::new(0),
        pool: sandbox.pool.clone(),
    });
    let queues = vec![Broker::RabbitMq.queue(&load.queue.name)];
    let role = Role::Citus(isolation);
    let config = Config::new(Engine::Postgres, role, &sandbox.url, queues, &options.log);
    let (counts, mut verdict) = (Arc::<Counts>::default(), Verdict::default());
    let fleet = Fleet::new(config, Arc::clone(&counts), false);

    let (end, ended) = watch::channel(false);
    let (end_faults, faults_ended) = watch::channel(false);
    let steady = tokio::spawn(fleet.clone().live(ended));
    let dying = tokio::spawn(fleet.clone().live_and_die(rng.fork(), faults_ended.clone()));
    let producer = tokio::spawn(Arc::clone(&load).produce(faults_ended));
    let mut injected = BTreeMap::new();
    let disrupted = load.disrupt(layout, messages, rng, &mut injected).await;
    verdict.wrong.extend(disrupted.err());
    end_faults.send_replace(true);
    tokio::try_join!(dying, producer).expect("a task panicked");
    let produced = load.produced.load(SeqCst);
    verdict.wrong.extend(load.drain().await.err());
    end.send_replace(true);
    steady.await.expect("a task panicked");

    account(
        produced,
        load.effects().await.expect("no ledger"),
        &mut verdict,
    );
    let happened = counts.now().clone();
    verdict.wrong.extend(happened.violations);
    verdict.wrong.extend(sandbox.dead_letter_texts().await);
    let name = format!("{layout}, {isolation:?}");
    println!(
        "\n{name}: {produced} messages, {} lost, {} duplicated",
        verdict.lost.len(),
        verdict.doubled.len()
    );
    println!("{:>7}  duplicates seen", happened.tally.duplicates);
    println!("{:>7}  consumer killed", happened.kills);
    for (fault, count) in injected {
        println!("{count:>7}  {fault}");
    }
    if verdict.is_good() {
        let _ = std::fs::remove_file(fleet.log_file());
    } else {
        verdict.print_violations(&name);
        eprintln!(
            "  help: the consumers' log is in {}",
            fleet.log_file().display()
        );
    }
    verdict.is_good()
}

/// The message number, the tenant and the writer of a business row.
type Effect = (i64, String, String);

struct Load {
    queue: TestQueue,
    produced: AtomicUsize,
    pool: PgPool,
}

impl Load {
    /// Keeps the queue filled until `end`. Every fifth message is published twice.
    async fn produce(self: Arc<Self>, end: watch::Receiver<bool>) {
        const AT_ONCE: usize = BURST * KINDS.len();
        while !*end.borrow() {
            if self.queue.seen().await.ready < 50 {
                let first = self.produced.fetch_add(AT_ONCE, SeqCst);
                let messages =
                    Vec::from_iter((first..first + AT_ONCE).map(|it| message(it, &KINDS)));
                let copies = messages.iter().chain(messages.iter().step_by(5)).cloned();
                join_all(copies.map(|copy| self.queue.publish(copy))).await;
            }
            sleep(POLL).await;
        }
    }

    /// Injects the faults in turn, until `messages` were produced. Counts them in `injected`.
    async fn disrupt(
        &self,
        layout: Layout,
        messages: usize,
        rng: &mut Rng,
        injected: &mut BTreeMap<String, usize>,
    ) -> Result<(), String> {
        let (nodes, mut faults) = (Node::all(), Fault::all(layout == Layout::Colocated));
        rng.shuffle(&mut faults);
        for (due, fault) in (0..messages)
            .step_by(MESSAGES_PER_FAULT)
            .zip(faults.iter().cycle())
        {
            for tries in 1.. {
                self.until_flowing(due).await?;
                if fault.inject(&nodes, &self.pool, rng).await {
                    break;
                } else if tries == TRIES {
                    return Err(format!("this fault never occurred: {}", fault.describe()));
                }
            }
            eprintln!(
                "{:>7} messages: {}",
                self.produced.load(SeqCst),
                fault.describe()
            );
            *injected.entry(fault.describe()).or_default() += 1;
        }
        self.until_flowing(messages).await
    }

    /// Waits until `produced` messages exist and the ledger grows, so that the next fault hits work in flight.
    async fn until_flowing(&self, produced: usize) -> Result<(), String> {
        let (mut first, mut time_limit) = (None, TimeLimit::new(LIMIT));
        while time_limit.has_time_left() {
            // The first query after a restart may use a broken connection to a worker.
            let rows = sqlx::query_scalar::<_, i64>("SELECT count(*) FROM ledger");
            if let Ok(rows) = rows.fetch_one(&self.pool).await
                && rows > *first.get_or_insert(rows) + 20
                && self.produced.load(SeqCst) >= produced
            {
                return Ok(());
            }
            sleep(POLL).await;
        }
        Err("the consumers stalled".to_owned())
    }

    /// Waits until every effect exists and no work is left. That includes prepared transactions, which hide their rows.
    async fn drain(&self) -> Result<(), String> {
        let (nodes, mut last, mut time_limit) = (Node::all(), (0, 0), TimeLimit::new(LIMIT));
        while time_limit.has_time_left() {
            let mut work = i64::from(self.queue.seen().await.ready)
                + Postgres::number(&self.pool, UNFINISHED).await;
            for node in &nodes {
                work +=
                    Postgres::number(&node.admin, "SELECT count(*) FROM pg_prepared_xacts").await;
            }
            let mut so_far = Verdict::default();
            account(
                self.produced.load(SeqCst),
                self.effects().await.unwrap_or_default(),
                &mut so_far,
            );
            match (work, so_far.lost.len()) {
                (0, 0) => return Ok(()),
                left if left != last => (last, time_limit) = (left, TimeLimit::new(LIMIT)),
                _ => {}
            }
            sleep(5 * POLL).await;
        }
        Err("some messages never finished".to_owned())
    }

    async fn effects(&self) -> sqlx::Result<Vec<Effect>> {
        let sql = "SELECT amount, account, msg_id FROM ledger UNION ALL SELECT amount, account, 'journal' FROM journal";
        sqlx::query_as(sql).fetch_all(&self.pool).await
    }
}

/// Compares the business rows with those that `produced` messages must write.
fn account(produced: usize, effects: Vec<Effect>, verdict: &mut Verdict) {
    let mut found: HashMap<Effect, usize> = HashMap::new();
    for effect in effects {
        *found.entry(effect).or_default() += 1;
    }
    for number in 0..produced {
        let (kind, tenant) = address(number, &KINDS);
        let second = match kind {
            "publishing" => Some("published"),
            "journaling" => Some("journal"),
            _ => None,
        };
        for writer in [kind].into_iter().chain(second) {
            let effect = (
                number.try_into().unwrap(),
                tenant.clone(),
                writer.to_owned(),
            );
            match found.remove(&effect) {
                None => verdict.lost.push(format!("{effect:?}")),
                Some(1) => {}
                Some(rows) => verdict.doubled.push(format!("{effect:?} has {rows} rows")),
            }
        }
    }
    let unexpected = found
        .keys()
        .map(|it| format!("{it:?} belongs to no message"));
    verdict.wrong.extend(unexpected);
}
