//! One run on one database.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use fastrand::Rng;
use futures_util::future::join_all;
use inbox_guarantees::{Sandbox, environment};
use inbox_runtime::admin::{self, Admin, Filter};
use inbox_runtime::schema::Tables;
use inbox_runtime::testing::TimeLimit;
use tokio::sync::watch;

use crate::broker::{Broker, Queue};
use crate::calls::{Calling, Calls};
use crate::chain::Chain;
use crate::consume::{Config, Role};
use crate::counts::{Counts, Happened};
use crate::database::{Engine, SoakDatabase};
use crate::fleet::Fleet;
use crate::message::{
    ACCOUNTS, Message, NEIGHBOR, PARCELS, PLACES, account, account_name, consumers,
};
use crate::operator::{BY, LABEL, Operator};
use crate::options::Options;
use crate::ordered::{Failing, Ordered};
use crate::pooler::Pooler;
use crate::producer::Producer;
use crate::progress;
use crate::servers::strike;
use crate::verdict::{Verdict, insert_old_claims, judge, judge_messages, waiting};
use crate::world::World;

/// How long to wait for progress before giving up.
const LIMIT: Duration = Duration::from_secs(120);

const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// The number of concurrent processes that compete for each queue.
const PROCESSES: usize = 2;

/// Every nth message is published again after all messages are finished.
const LONG_AFTER: usize = 8;

/// Messages per second during the [`World`] faults, in addition to the backlog from the kills.
const RATE_IN_THE_WORLD: u32 = 30;

/// The result of a run.
#[derive(Debug)]
pub(crate) struct Report {
    pub(crate) engine: Engine,
    pub(crate) happened: Happened,
    /// Kills that hit a process of the chain at work.
    pub(crate) chain_kills: usize,
    /// Waves that had all their steps in flight at once.
    pub(crate) full_waves: u64,
    /// The counts of the service whose inline handler must keep the order.
    pub(crate) ordered: Happened,
    pub(crate) verdict: Verdict,
    /// The consumers' log, which is only kept if the run failed.
    pub(crate) log_file: Option<PathBuf>,
}

struct Run<Db: SoakDatabase> {
    sandbox: Sandbox<Db>,
    admin: Admin<Db, admin::Operator>,
    producer: Producer,
    fleet: Fleet,
    counts: Arc<Counts>,
}

/// Injects faults while messages are handled, drains the backlog, and checks every message's outcome.
pub(crate) async fn run<Db: Calling + Failing>(options: &Options) -> Report {
    let counts = Arc::<Counts>::default();
    let mut run = Run::<Db>::prepare(options, &counts).await;
    let mut chain = Chain::<Db>::prepare(&run.fleet.config).await;
    let mut calls = Calls::<Db>::prepare(&run.fleet.config).await;
    let ordered = Ordered::<Db>::prepare(&run.fleet.config).await;
    let log_file = run.fleet.log_file().to_owned();
    let progress = tokio::spawn(progress::show(Db::ENGINE, Arc::clone(&counts)));

    let (over, end) = watch::channel(false);
    let (mut verdict, (), ()) = tokio::join!(
        Box::pin(run.strike_and_drain(options, &mut chain, &over)),
        Box::pin(ordered.run(options.seed, end.clone())),
        Box::pin(calls.send_waves(options.seed, end))
    );
    let full_waves = calls.full_waves();
    calls.judge(&mut verdict).await;
    let ordered = ordered.judge(&mut verdict).await;
    let chain_kills = chain.counts.now().kills_at_work;
    chain.judge(&mut verdict).await;
    verdict.wrong.append(&mut counts.now().violations);
    Db::assert_clean(&run.sandbox.pool).await;

    progress.abort();
    let happened = counts.now().clone();
    progress::done(Db::ENGINE, &happened);
    verdict.print_violations(Db::ENGINE.name());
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
        chain_kills,
        full_waves,
        ordered,
        verdict,
        log_file,
    }
}

impl<Db: SoakDatabase> Run<Db> {
    async fn prepare(options: &Options, counts: &Arc<Counts>) -> Self {
        let sandbox = Db::fresh(4).await;
        Db::install_clock(&sandbox.pool).await;
        for consumer in consumers() {
            let rows: Vec<String> = (0..ACCOUNTS)
                .map(|number| format!("('{}', 0)", account(consumer, &account_name(number))))
                .collect();
            let sql = format!(
                "INSERT INTO accounts (id, balance) VALUES {}",
                rows.join(", ")
            );
            Db::run(&sandbox.pool, &sql).await;
        }
        insert_old_claims(&sandbox).await;
        // Over five consecutive seeds, each dispatch mode meets each broker.
        let shift = (options.seed % Broker::ALL.len() as u64) as usize + Db::ENGINE as usize;
        let mut brokers = Broker::ALL.into_iter().cycle().skip(shift);
        let brokers = PLACES.map(|place| match place.name {
            // Other brokers would hold these messages for long retry delays, which nobody can end.
            PARCELS => Broker::RabbitMq,
            _ => brokers.next().expect("a cycle has no end"),
        });
        let queues = join_all(brokers.map(|broker| Box::pin(broker.create_queue()))).await;
        let producer = Producer::new(&queues, Arc::clone(counts));
        let mut config = Config::new(
            Db::ENGINE,
            Role::Neighbor,
            &sandbox.url,
            queues,
            &options.log,
        );
        if Db::ENGINE == Engine::Postgres {
            // A client of the pooler cannot select the fake clock for its session.
            let name = &sandbox
                .texts("SELECT quote_ident(current_database())")
                .await[0];
            sandbox
                .run(&format!(
                    "ALTER DATABASE {name} SET search_path = public, pg_catalog"
                ))
                .await;
            config.pooler = Some(Pooler {
                url: environment("PGBOUNCER_URL"),
                is_for_all: options.pooler,
            });
        }
        let admin = Admin::open(sandbox.pool.clone(), &Tables::default()).await;
        Self {
            sandbox,
            admin: admin.expect("the tables exist").as_operator(BY),
            producer,
            fleet: Fleet::new(config, Arc::clone(counts), options.killers),
            counts: Arc::clone(counts),
        }
    }

    fn queues(&self) -> &[Queue] {
        &self.fleet.config.queues
    }

    /// Returns a fleet for each concurrent process of both services.
    fn processes(fleet: &Fleet) -> impl Iterator<Item = Fleet> {
        let roles = Broker::ALL
            .map(Role::Main)
            .into_iter()
            .chain([Role::Neighbor]);
        roles.flat_map(|role| fleet.slots(role, PROCESSES))
    }

    /// Runs all phases, and judges the messages. Sets `over` when the kills end.
    async fn strike_and_drain(
        &self,
        options: &Options,
        chain: &mut Chain<Db>,
        over: &watch::Sender<bool>,
    ) -> Verdict {
        let outage_file = &self.fleet.config.outage_file;
        std::fs::write(outage_file, "").expect("failed to start the outage");
        let mut messages = self.under_fire(options, chain, over).await;
        messages.extend(self.in_the_world(options).await);
        std::fs::remove_file(outage_file).expect("failed to end the outage");
        self.admin
            .purge(&Filter::new().all_consumers(), drop)
            .await
            .expect("the purge failed");
        // After a long outage, the next attempt may be minutes away.
        let retried = self
            .admin
            .messages()
            .retry_now(&Filter::new().all_consumers(), drop)
            .await;
        retried.expect("the delays can be ended");
        let (mut verdict, ()) = tokio::join!(self.drain(&messages), chain.drain());
        if verdict.is_good() {
            self.resend(&messages).await;
            verdict = self.drain(&messages).await;
        }
        verdict
    }

    /// Produces while processes and servers are killed and the operator works. Afterward, all servers are running and
    /// all processes have ended.
    async fn under_fire(
        &self,
        options: &Options,
        chain: &Chain<Db>,
        over: &watch::Sender<bool>,
    ) -> Vec<Message> {
        let (mut rng, end) = (Rng::with_seed(options.seed), over.subscribe());
        let messages =
            self.producer
                .produce(rng.fork(), options.rate, options.killers, end.clone());
        let operator = Operator::new(
            &self.sandbox,
            self.fleet.config.pooler.as_ref(),
            &self.counts,
        )
        .await;
        let operating = operator.work(rng.fork(), end.clone());
        let processes = join_all(
            Self::processes(&self.fleet).map(|fleet| fleet.live_and_die(rng.fork(), end.clone())),
        );
        let striking = async {
            self.strike_servers(options, &chain.counts, rng).await;
            self.until_all_took_part().await;
            over.send_replace(true);
        };
        let chained = chain.live_and_die(options.seed, end);
        let (messages, ..) = tokio::join!(messages, operating, processes, chained, striking);
        if !operator.has_done_everything() {
            Box::pin(self.let_catch_up(&operator, Rng::with_seed(options.seed))).await;
        }
        messages
    }

    async fn let_catch_up(&self, operator: &Operator<'_, Db>, rng: Rng) {
        let (over, end) = watch::channel(false);
        let processes = join_all(Self::processes(&self.fleet).map(|fleet| fleet.live(end.clone())));
        tokio::join!(processes, async {
            operator.catch_up(rng).await;
            over.send_replace(true);
        });
    }

    /// Injects server faults until both the time and the kills in `options` are reached.
    async fn strike_servers(&self, options: &Options, chain: &Counts, mut rng: Rng) {
        let (over, end) = watch::channel(false);
        let (mut brokers, database) = (Broker::ALL.map(Broker::name), Db::SERVER);
        // A short run has time for one broker fault on each database.
        brokers.rotate_left(Db::ENGINE as usize);
        let mut strike =
            |servers, peace| strike(servers, peace, rng.fork(), &self.counts, end.clone());
        let enough = async {
            tokio::time::sleep(options.time_for_each()).await;
            let kills = || self.counts.now().kills_at_work + chain.now().kills_at_work;
            if !until(kills, || async { kills() >= options.kills_for_each() }).await {
                let violation = format!("no process did any work for {LIMIT:?}");
                self.counts.now().violations.push(violation);
            }
            over.send_replace(true);
        };
        let ms = Duration::from_millis;
        tokio::join!(
            strike(&brokers, ms(3_000)..ms(6_000)),
            strike(database.as_slice(), ms(500)..ms(4_000)),
            enough
        );
    }

    /// Waits until the operator, the neighbor and each broker have done something, which takes longer under load.
    async fn until_all_took_part(&self) {
        let idle = || {
            let mut parts = self.counts.now().during_kills.clone();
            parts.retain(|_, count| *count == 0);
            Vec::from_iter(parts.into_keys())
        };
        until(idle, || async {
            self.count_processed().await;
            idle().is_empty()
        })
        .await;
        let mut missing = idle();
        // The operator gets another turn after the kills.
        missing.retain(|part| !part.starts_with(LABEL));
        if !missing.is_empty() {
            let errors = Self::processes(&self.fleet).filter_map(|fleet| fleet.build_error());
            self.counts.now().violations.extend(errors);
        }
        for part in missing {
            let violation = format!("`{part}` is 0, so the run proves nothing about it");
            self.counts.now().violations.push(violation);
        }
    }

    /// Records the ledger rows so far, for each broker, the pooler and the neighbor.
    async fn count_processed(&self) {
        let accounts = Db::texts(&self.sandbox.pool, "SELECT account FROM ledger").await;
        let count = |name: &str, has: &dyn Fn(usize) -> bool| {
            let places = (0..PLACES.len()).filter(|place| has(*place));
            let rows = places
                .flat_map(|place| PLACES[place].consumers)
                .flat_map(|consumer| accounts.iter().filter(move |it| it.starts_with(consumer)));
            let label = format!("processed during kills: {name}");
            self.counts
                .now()
                .during_kills
                .insert(label, rows.count() as u64);
        };
        if self.fleet.config.pooler.is_some() {
            let mut counts = self.counts.now();
            let processed = counts.processed_through_pooler;
            counts
                .during_kills
                .insert("processed during kills: pooler".to_owned(), processed);
        }
        count("neighbor", &|place| place == NEIGHBOR);
        for broker in Broker::ALL {
            count(broker.name(), &|place| {
                self.queues()[place].broker == broker
            });
        }
    }

    /// Produces more messages during the [`World`] faults. No process is killed, because a restart would hide stale
    /// state.
    async fn in_the_world(&self, options: &Options) -> Vec<Message> {
        let mut fleet = self.fleet.clone();
        let world = World::around(&mut fleet.config, &self.sandbox, &self.counts).await;
        let (over, end) = watch::channel(false);
        let processes = join_all(Self::processes(&fleet).map(|fleet| fleet.live(end.clone())));
        let rng = Rng::with_seed(!options.seed);
        let messages = self.producer.produce(rng, RATE_IN_THE_WORLD, false, end);
        let striking = async {
            world.strike().await;
            over.send_replace(true);
        };
        tokio::join!(messages, processes, striking).0
    }

    /// Publishes some finished messages again, and all that the operator discarded.
    async fn resend(&self, messages: &[Message]) {
        let discarded = self.counts.now().discarded.clone();
        let mut again = Vec::from_iter(messages);
        again.retain(|message| message.expected().any(|(key, _)| discarded.contains(&key)));
        again.extend(messages.iter().step_by(LONG_AFTER));
        for some in again.chunks(100) {
            self.producer.publish(some.iter().copied()).await;
        }
        self.counts.now().is_resent = true;
    }

    /// Runs processes until all messages are finished or progress stops, and then judges the outcomes.
    async fn drain(&self, messages: &[Message]) -> Verdict {
        let happened = self.counts.now().clone();
        let mut time_limit = TimeLimit::new(LIMIT);
        let left = loop {
            let (over, end) = watch::channel(false);
            let processes =
                join_all(Self::processes(&self.fleet).map(|fleet| fleet.live(end.clone())));
            let (_, is_drained) = tokio::join!(processes, async {
                let is_drained = self.until_drained(messages, &happened).await;
                over.send_replace(true);
                is_drained
            });
            // Shutdown nacks or parks any duplicates that were still waiting.
            let left = join_all(self.queues().iter().map(Queue::left)).await;
            let is_empty = left.iter().all(|left| *left == 0) && waiting(&self.sandbox).await == 0;
            if is_empty || !is_drained || !time_limit.has_time_left() {
                break left;
            }
        };
        let mut verdict = judge(&self.sandbox, messages, &happened).await;
        for (queue, left) in self.queues().iter().zip(left).filter(|(_, left)| *left > 0) {
            verdict
                .wrong
                .push(format!("{left} messages are left in {queue:?}"));
        }
        verdict
    }

    /// Waits until the processes are idle, nothing is waiting and every message has an outcome.
    async fn until_drained(&self, messages: &[Message], happened: &Happened) -> bool {
        let tally = || self.counts.now().tally;
        let finished = || tally().processed + tally().duplicates;
        until(finished, || async {
            let before = tally();
            tokio::time::sleep(POLL_INTERVAL).await;
            tally() == before
                && waiting(&self.sandbox).await == 0
                && judge_messages(&self.sandbox, messages, happened)
                    .await
                    .lost
                    .is_empty()
                && join_all(self.queues().iter().map(Queue::backlog)).await == [0; PLACES.len()]
                && tally() == before
        })
        .await
    }
}

/// Waits for `condition`. Returns `false` if `progress` stays the same for [`LIMIT`].
pub(crate) async fn until<T: PartialEq, F: Future<Output = bool>>(
    progress: impl Fn() -> T,
    condition: impl Fn() -> F,
) -> bool {
    let (mut last, mut time_limit) = (progress(), TimeLimit::new(LIMIT));
    while !condition().await {
        if progress() != last {
            (last, time_limit) = (progress(), TimeLimit::new(LIMIT));
        } else if !time_limit.has_time_left() {
            return false;
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    true
}
