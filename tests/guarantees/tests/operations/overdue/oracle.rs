//! The oracle knows which messages were sent, and reads in the ledger which have taken effect. It knows no causes.
//!
//! Two processes run an inline, a stored and a step handler. A fault keeps one message of each from finishing, and
//! a random disturbance comes on top. `INBOX_ORACLE_SEED` selects other disturbances.

use std::collections::BTreeSet;
use std::sync::{Arc, RwLock};
use std::time::{Duration, UNIX_EPOCH};

use inbox_guarantees::alerts::AlertsExt as _;
use inbox_guarantees::{
    BuilderExt as _, OrderPlaced, Running, Sandbox, TestDatabase as _, bill, eventually,
    on_each_database_tiered, order,
};
use inbox_runtime::adapter::Capabilities;
use inbox_runtime::admin::Status;
use inbox_runtime::monitor::AlertKind;
use inbox_runtime::{HandlerError, Inbox, MessageId, State, Steps, Tx, inbox_handler};
use tokio::runtime::{Builder, Runtime};

use super::support::{INTERVAL, THRESHOLD, shortened, until};

const CONSUMERS: [&str; 3] = ["inline", "stored", "steps"];
const LEASE: Duration = THRESHOLD.saturating_mul(3);

/// What happens to the messages whose id ends with `-victim`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Fault {
    Error,
    Hang,
    /// The handler runs this statement.
    Statement(&'static str),
    /// Another session runs this statement, and leaves its transaction open. The handler updates the account `acc-2`.
    Lock(&'static str),
    /// This table refuses their rows.
    Constraint(&'static str),
    /// These two waits are deliberate.
    Postpone,
    RetryAfter,
}

#[derive(Debug, Clone, Copy)]
enum Disturbance {
    Kill,
    Deploy,
    BrokerCrash,
    LostConnections,
    Pause,
}

type Switch = Arc<RwLock<Option<Fault>>>;

fn fault_of(switch: &Switch, id: &MessageId) -> Option<Fault> {
    switch
        .read()
        .unwrap()
        .filter(|_| id.as_str().ends_with("-victim"))
}

async fn call(fault: Option<Fault>) -> Result<(), HandlerError> {
    match fault {
        Some(Fault::Error) => Err(HandlerError::new("the bank is down")),
        Some(Fault::Hang) => std::future::pending().await,
        Some(Fault::Postpone) => Err(HandlerError::postpone(INTERVAL, "not paid yet")),
        Some(Fault::RetryAfter) => Err(HandlerError::retry_after(INTERVAL, "too many requests")),
        _ => Ok(()),
    }
}

/// An inbox on its own runtime. Dropping it ends every task at its next await, like a kill.
struct Process(Option<(Running, Runtime)>);

impl Process {
    fn needs_attention(&self) -> bool {
        self.0
            .as_ref()
            .unwrap()
            .0
            .monitor()
            .health()
            .needs_attention()
    }

    async fn stop(mut self) {
        let (running, runtime) = self.0.take().unwrap();
        running.stop().await;
        runtime.shutdown_background();
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        if let Some((_running, runtime)) = self.0.take() {
            tokio::task::block_in_place(|| drop(runtime));
        }
    }
}

/// Returns `true` if an alert names each of these messages as its consumer's oldest.
fn names_all(status: &Status, unfinished: &BTreeSet<String>) -> bool {
    let overdue = || {
        status
            .alerts
            .iter()
            .filter(|it| it.kind == AlertKind::Overdue)
    };
    unfinished
        .iter()
        .all(|id| overdue().any(|it| it.detail.to_string().contains(id)))
}

on_each_database_tiered!(
    async fn book(
        order: &OrderPlaced,
        tx: &mut Tx<Db>,
        id: &MessageId,
        fault: Option<Fault>,
    ) -> Result<(), HandlerError> {
        let statement = match fault {
            Some(Fault::Statement(statement)) => statement,
            Some(Fault::Lock(_)) => "UPDATE accounts SET balance = 0 WHERE id = 'acc-2'",
            _ => "SELECT 1",
        };
        sqlx::query(statement).execute(&mut *tx).await?;
        bill!(Db, *order, id, tx);
        Ok(())
    }

    #[inbox_handler(
        consumer = "inline",
        from = "inline",
        timeout = "1s",
        max_attempts = 1000
    )]
    async fn inline(
        order: OrderPlaced,
        tx: &mut Tx<Db>,
        id: MessageId,
        State(switch): State<Switch>,
    ) -> Result<(), HandlerError> {
        let fault = fault_of(&switch, &id);
        call(fault).await?;
        book(&order, tx, &id, fault).await
    }

    #[inbox_handler(
        consumer = "stored",
        from = "stored",
        mode = "stored",
        timeout = "1s",
        max_attempts = 1000
    )]
    async fn stored(
        order: OrderPlaced,
        tx: &mut Tx<Db>,
        id: MessageId,
        switch: State<Switch>,
    ) -> Result<(), HandlerError> {
        inline(order, tx, id, switch).await
    }

    #[inbox_handler(
        consumer = "steps",
        from = "steps",
        timeout = "1s",
        max_attempts = 1000
    )]
    async fn with_steps(
        order: OrderPlaced,
        steps: Steps<Db>,
        id: MessageId,
        State(switch): State<Switch>,
    ) -> Result<(), HandlerError> {
        let fault = fault_of(&switch, &id);
        steps.run("call", |_| call(fault)).await?;
        book(&order, &mut *steps.begin().await, &id, fault).await
    }

    pub(super) struct Trial {
        sandbox: Sandbox<Db>,
        switch: Switch,
        /// Whether retries wait at the broker, as on NATS, or in memory, as on RabbitMQ.
        delays_nacks: bool,
        processes: Vec<Process>,
        sent: BTreeSet<String>,
    }

    impl Trial {
        pub(super) async fn run(
            fault: Fault,
            delays_nacks: bool,
            disturbance: Option<Disturbance>,
        ) {
            println!("{fault:?}, {disturbance:?}, delays_nacks: {delays_nacks}");
            let mut trial = Self {
                sandbox: Db::fresh(3).await,
                switch: Arc::new(RwLock::new(Some(fault))),
                delays_nacks,
                processes: Vec::new(),
                sent: BTreeSet::new(),
            };
            trial.start().await;
            trial.start().await;
            let lock = trial.inject(fault).await;
            trial.send("victim");
            trial.send("bystander");
            trial.sandbox.until_count(3, "ledger").await;
            if let Some(disturbance) = disturbance {
                trial.disturb(disturbance).await;
            }
            match fault {
                Fault::Postpone | Fault::RetryAfter => trial.check_exempt(fault).await,
                _ => trial.check_overdue().await,
            }

            drop(lock);
            if let Fault::Constraint(table) = fault {
                trial
                    .sandbox
                    .run(&format!("ALTER TABLE {table} DROP CONSTRAINT fault"))
                    .await;
            }
            *trial.switch.write().unwrap() = None;
            trial.check_recovery().await;
        }

        async fn start(&mut self) {
            let runtime = Builder::new_multi_thread()
                .worker_threads(1)
                .enable_all()
                .build()
                .unwrap();
            let mut inbox = shortened(Inbox::builder(self.sandbox.lazy_pool(10)))
                .claim_timeout(INTERVAL)
                .lease(LEASE)
                .state(Arc::clone(&self.switch))
                .register(inline::handler())
                .register(stored::handler())
                .register(with_steps::handler());
            for name in CONSUMERS {
                let queue = self.sandbox.broker.queue(name);
                inbox = match self.delays_nacks {
                    true => inbox.source(name, queue),
                    false => inbox.source(name, queue.with_capabilities(Capabilities::new())),
                };
            }
            let running = runtime.spawn(inbox.start()).await.unwrap();
            self.processes.push(Process(Some((running, runtime))));
        }

        async fn inject(&self, fault: Fault) -> Option<sqlx::Transaction<'static, Db>> {
            match fault {
                Fault::Lock(statement) => {
                    let mut lock = self.sandbox.pool.begin().await.unwrap();
                    let named = "SET LOCAL application_name = 'fault'";
                    sqlx::raw_sql(named).execute(&mut *lock).await.unwrap();
                    sqlx::raw_sql(statement).execute(&mut *lock).await.unwrap();
                    return Some(lock);
                }
                Fault::Constraint(table) => {
                    let check = "CHECK (message_id NOT LIKE '%-victim')";
                    self.sandbox
                        .run(&format!("ALTER TABLE {table} ADD CONSTRAINT fault {check}"))
                        .await;
                }
                _ => {}
            }
            None
        }

        fn send(&mut self, name: &str) {
            for consumer in CONSUMERS {
                let id = format!("{consumer}-{name}");
                self.sandbox.broker.publish(consumer, order(&id).key(&id));
                self.sent.insert(id);
            }
        }

        async fn unfinished(&self) -> BTreeSet<String> {
            &self.sent - &BTreeSet::from_iter(self.sandbox.ledger().await)
        }

        async fn disturb(&mut self, disturbance: Disturbance) {
            match disturbance {
                Disturbance::Kill => {
                    drop(self.processes.remove(0));
                    // This saves the half minute until it counts as silent. The other process reports again.
                    let silent = "UPDATE inbox_reports SET written_at = now() - interval '1 minute'
                        WHERE kind = 'process'";
                    self.sandbox.run(silent).await;
                    self.start().await;
                    // A count excuses a leased row without a recorded failure, and leaves it to its holder's report.
                    // One count can stay in use for longer than our threshold. Until the killed holder's lease has
                    // expired, the alert can therefore come with an old count, and go with the next.
                    let now = "SELECT extract(epoch FROM now())::bigint + 1";
                    let now = Duration::from_secs(self.sandbox.number(now).await.unsigned_abs());
                    until(&self.sandbox.admin().await, "a count follows the last lease", |status| {
                        status.counted_at > UNIX_EPOCH + now + LEASE
                    })
                    .await;
                }
                Disturbance::Deploy => self.deploy().await,
                Disturbance::BrokerCrash => self.sandbox.broker.crash(),
                Disturbance::LostConnections => {
                    let terminate = "SELECT pg_terminate_backend(pid) FROM pg_stat_activity
                        WHERE datname = current_database() AND usename = current_user
                            AND pid <> pg_backend_pid() AND application_name <> 'fault'";
                    self.sandbox.run(terminate).await;
                }
                Disturbance::Pause => {
                    let admin = self.sandbox.admin().await;
                    for consumer in CONSUMERS {
                        admin.pause(consumer).await.unwrap();
                    }
                    until(&admin, "every process has paused", |status| {
                        status
                            .processes
                            .iter()
                            .all(|it| it.alerts.has(AlertKind::Paused))
                    })
                    .await;
                    for consumer in CONSUMERS {
                        admin.resume(consumer).await.unwrap();
                    }
                }
            }
        }

        async fn deploy(&mut self) {
            for old in std::mem::take(&mut self.processes) {
                self.start().await;
                old.stop().await;
            }
        }

        async fn check_overdue(&self) {
            let (admin, unfinished) = (self.sandbox.admin().await, self.unfinished().await);
            assert_eq!(unfinished.len(), CONSUMERS.len());
            until(&admin, "each unfinished message is named", |it| {
                names_all(it, &unfinished) && self.processes.iter().all(Process::needs_attention)
            })
            .await;
            // The early retries move between memory and the database, which the counts see a moment later.
            until(&admin, "they keep aging", |status| {
                status
                    .consumers
                    .values()
                    .all(|it| it.oldest > Some(2 * THRESHOLD))
                    && names_all(status, &unfinished)
            })
            .await;
            for _ in 0..4 {
                tokio::time::sleep(INTERVAL).await;
                let alerts = Box::pin(admin.status()).await.unwrap().alerts;
                assert_eq!(
                    alerts.subjects(AlertKind::Overdue).len(),
                    3,
                    "it flickers: {}",
                    alerts.text()
                );
            }
        }

        async fn check_exempt(&self, fault: Fault) {
            until(
                &self.sandbox.admin().await,
                "old messages raise nothing",
                |status| {
                    let mut ages = status.consumers.values().map(|it| it.oldest);
                    let is_quiet = match fault {
                        // These runs are failures, so ten of them raise that alert, whatever the message's age.
                        Fault::RetryAfter => !status.alerts.has(AlertKind::Overdue),
                        _ => status.alerts.is_empty(),
                    };
                    ages.all(|age| age > Some(2 * THRESHOLD)) && is_quiet
                },
            )
            .await;
        }

        async fn check_recovery(mut self) {
            let admin = self.sandbox.admin().await;
            eventually("all messages take effect", || async {
                self.unfinished().await.is_empty()
            })
            .await;
            let status = until(&admin, "no message has an age", |status| {
                let mut ages = status.consumers.values().map(|it| it.oldest);
                ages.all(|age| age == Some(Duration::ZERO))
                    && !status.alerts.has(AlertKind::Overdue)
            })
            .await;
            // A process keeps the alert for a cause for a minute or more after it has last seen that cause.
            if status.alerts.iter().any(|it| !it.processes.is_empty()) {
                self.deploy().await;
            }
            until(&admin, "nothing needs attention", |status| {
                status.alerts.is_empty() && !self.processes.iter().any(Process::needs_attention)
            })
            .await;
            for process in self.processes {
                process.stop().await;
            }
            self.sandbox.assert_stored_exactly(self.sent).await;
        }
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_failing_message_is_overdue_and_a_postponed_one_is_not() {
        for fault in [Fault::Error, Fault::Postpone] {
            Box::pin(Trial::run(fault, true, None)).await;
        }
    }
);

mod slow {
    use super::*;

    const FAULTS: [Fault; 9] = [
        Fault::Error,
        Fault::Hang,
        Fault::RetryAfter,
        Fault::Statement("SELECT forgotten FROM ledger"),
        Fault::Statement("DO $$ BEGIN RAISE serialization_failure; END $$"),
        Fault::Statement("SELECT pg_terminate_backend(pg_backend_pid())"),
        Fault::Lock("SELECT FROM accounts WHERE id = 'acc-2' FOR UPDATE"),
        Fault::Lock(
            "INSERT INTO inbox_processed_messages (message_id, consumer_name)
             SELECT consumer_name || '-victim', consumer_name FROM inbox_consumers",
        ),
        Fault::Constraint("inbox_processed_messages"),
    ];

    async fn try_every_fault(delays_nacks: bool) {
        use Disturbance::{BrokerCrash, Deploy, Kill, LostConnections, Pause};
        let seed = std::env::var("INBOX_ORACLE_SEED").map_or(0, |it| it.parse().unwrap());
        let mut disturbances = [Kill, Deploy, BrokerCrash, LostConnections, Pause];
        fastrand::Rng::with_seed(seed + u64::from(delays_nacks)).shuffle(&mut disturbances);
        for (fault, disturbance) in FAULTS.into_iter().zip(disturbances.into_iter().cycle()) {
            Box::pin(postgres::Trial::run(fault, delays_nacks, Some(disturbance))).await;
        }
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn the_status_agrees_with_the_ledger_while_retries_wait_at_the_broker() {
        try_every_fault(true).await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn the_status_agrees_with_the_ledger_while_retries_wait_in_memory() {
        try_every_fault(false).await;
    }
}
