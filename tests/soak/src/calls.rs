//! A service with hundreds of steps in flight on a few connections. It has its own database.
//!
//! Its messages come in waves. No call of a wave returns until all are in flight, and the process is killed while it
//! stores their results. Another process then finishes the wave. Each message must have exactly one ledger row.

use std::sync::atomic::Ordering;
use std::sync::{Arc, LazyLock};
use std::time::Duration;

use futures_util::future::join_all;
use inbox_guarantees::{OrderPlaced, Sandbox, TestDatabase as _, on_each_database, order, workers};
use inbox_runtime::extract::IdempotencyKey;
use inbox_runtime::testing::TimeLimit;
use inbox_runtime::{HandlerError, InboxBuilder, MessageId, State, Steps, inbox_handler};
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

use crate::broker::Broker;
use crate::consume::{Config, Role};
use crate::counts::Counts;
use crate::database::SoakDatabase;
use crate::fleet::Fleet;
use crate::producer::publish_until_confirmed;
use crate::tally::{self, Tally};
use crate::verdict::Verdict;

/// The number of messages in a wave, and of calls in flight.
pub(crate) const WAVE: usize = 200;

/// Longer than the other services' leases, because renewing so many would take much of a small machine.
const LEASE: Duration = Duration::from_secs(9);

/// How long a call waits for the others. A server fault can keep some of them from starting.
const MAX_WAIT: Duration = Duration::from_secs(30);

/// How many waves may begin after the faults, if none has had all its calls in flight.
const SPARE_WAVES: usize = 2;

/// How long each process of a wave may take.
const LIMIT: Duration = Duration::from_secs(180);

/// Whether the calls of this process may return. Each waiting call holds a receiver.
static GATE: LazyLock<watch::Sender<bool>> = LazyLock::new(|| watch::Sender::new(false));

async fn wait_for_all_calls() {
    let mut gate = GATE.subscribe();
    if GATE.receiver_count() >= WAVE && !GATE.send_replace(true) {
        tally::FULL_WAVES.fetch_add(1, Ordering::Relaxed);
    }
    let _ = timeout(MAX_WAIT, gate.wait_for(|is_open| *is_open)).await;
}

/// The service on one database.
pub(crate) trait Calling: SoakDatabase {
    fn register_calls(inbox: InboxBuilder<Self>, is_gated: bool) -> InboxBuilder<Self>;

    /// Counts the messages that have a ledger row. Fails while the server is down.
    async fn count_paid(pool: &sqlx::Pool<Self>) -> sqlx::Result<i64>;
}

on_each_database!(
    #[inbox_handler(consumer = "payouts", max_attempts = 100, timeout = "60s")]
    async fn pay(
        order: OrderPlaced,
        steps: Steps<Db>,
        id: MessageId,
        key: IdempotencyKey,
        State(is_gated): State<bool>,
    ) -> Result<(), HandlerError> {
        let call = async move |key| {
            if is_gated {
                wait_for_all_calls().await;
            }
            sleep(Duration::from_millis(fastrand::u64(..300))).await;
            Ok::<_, HandlerError>(key)
        };
        if steps.run("pay", call).await? != key.step("pay") {
            return Err(HandlerError::reject("the step result belongs to another message"));
        }
        let mut tx = steps.begin().await;
        Ok(Db::bill(&mut tx, &order, id.as_str()).await?)
    }

    impl Calling for Db {
        fn register_calls(inbox: InboxBuilder<Self>, is_gated: bool) -> InboxBuilder<Self> {
            inbox
                .register(pay::handler())
                .state(is_gated)
                .concurrency(workers::<Self>(3))
                .calls_in_flight("payouts", WAVE)
                // Leaves room for copies.
                .prefetch(4 * WAVE)
                .lease(LEASE)
        }

        async fn count_paid(pool: &sqlx::Pool<Self>) -> sqlx::Result<i64> {
            sqlx::query_scalar("SELECT count(DISTINCT msg_id) FROM ledger").fetch_one(pool).await
        }
    }
);

pub(crate) struct Calls<Db: Calling> {
    sandbox: Sandbox<Db>,
    fleet: Fleet,
    counts: Arc<Counts>,
    ids: Vec<String>,
}

impl<Db: Calling> Calls<Db> {
    /// Sets up the service, which uses the same log file as `others`.
    pub(crate) async fn prepare(others: &Config) -> Self {
        let (sandbox, counts) = (Db::fresh(2).await, Arc::<Counts>::default());
        Db::install_clock(&sandbox.pool).await;
        let config = Config {
            database: sandbox.url.clone(),
            queues: vec![Box::pin(Broker::RabbitMq.create_queue()).await],
            ..others.clone()
        };
        Self {
            sandbox,
            fleet: Fleet::new(config, Arc::clone(&counts), false),
            counts,
            ids: Vec::new(),
        }
    }

    /// Returns the number of waves that had all their calls in flight at once.
    pub(crate) fn full_waves(&self) -> u64 {
        self.counts.now().tally.full_waves
    }

    /// Sends waves until `end`, or until one of them does not finish.
    pub(crate) async fn send_waves(&mut self, seed: u64, end: watch::Receiver<bool>) {
        // The slot decides whether a process connects through the pooler.
        let (mut slot, mut spare_waves) = ((seed % 2) as usize, SPARE_WAVES);
        while self.wave(slot).await {
            slot = 1 - slot;
            if *end.borrow() {
                if self.full_waves() > 0 || spare_waves == 0 {
                    return;
                }
                spare_waves -= 1;
            } else if self.full_waves() > 0 {
                // A short run does not wait for a second wave.
                if timeout(MAX_WAIT, end.clone().changed()).await.is_ok() {
                    return;
                }
            }
        }
    }

    /// Returns `true` if every message of the wave was processed.
    async fn wave(&mut self, slot: usize) -> bool {
        let first = self.ids.len();
        self.ids
            .extend((first..first + WAVE).map(|n| format!("payout-{n}")));
        self.publish(&self.ids[first..]).await;
        let config = &mut self.fleet.config;
        (config.role, config.slot) = (Role::Calls { is_gated: true }, slot);
        self.fleet
            .kill_when(|told: &Tally| told.processed > 0, LIMIT)
            .await;
        if self.fleet.build_error().is_some() {
            return false;
        }

        self.publish(&self.ids[first..first + WAVE / 10]).await;
        // The next process meets only the last of the leases, instead of retrying every message for seconds.
        sleep(LEASE * 2 / 3).await;
        let config = &mut self.fleet.config;
        (config.role, config.slot) = (Role::Calls { is_gated: false }, 1 - slot);
        let (over, end) = watch::channel(false);
        let waiting = async {
            let is_paid = self.until_paid().await;
            over.send_replace(true);
            is_paid
        };
        tokio::join!(waiting, self.fleet.clone().live(end)).0
    }

    async fn publish(&self, ids: &[String]) {
        let queue = &self.fleet.config.queues[0];
        let publisher = queue.publisher();
        let publish = |id: &String| publish_until_confirmed(&*publisher, &queue.name, order(id));
        join_all(Vec::from_iter(ids.iter().map(publish))).await;
    }

    async fn until_paid(&self) -> bool {
        let mut time_limit = TimeLimit::new(LIMIT);
        while time_limit.has_time_left() {
            if Db::count_paid(&self.sandbox.pool).await.ok() == Some(self.ids.len() as i64) {
                return true;
            }
            sleep(Duration::from_millis(250)).await;
        }
        false
    }

    /// Adds any violations to `verdict`.
    pub(crate) async fn judge(mut self, verdict: &mut Verdict) {
        if let Some(error) = self.fleet.build_error() {
            return verdict.wrong.push(error);
        }
        let ledger = self.sandbox.texts("SELECT msg_id FROM ledger").await;
        for id in &self.ids {
            match ledger.iter().filter(|row| *row == id).count() {
                0 => verdict.lost.push(format!("{id} has no ledger row")),
                1 => {}
                rows => verdict.doubled.push(format!("{id} has {rows} ledger rows")),
            }
        }
        if self.full_waves() == 0 {
            verdict
                .wrong
                .push(format!("no process had {WAVE} steps in flight"));
        }
        verdict.wrong.extend(self.sandbox.dead_letter_texts().await);
        verdict.wrong.append(&mut self.counts.now().violations);
        if !verdict.is_good() {
            self.sandbox.keep();
        }
    }
}
