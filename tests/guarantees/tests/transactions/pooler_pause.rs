//! Neither busy workers nor the relay, which needs a second connection, may hold up a pooler that pauses. The relay must
//! not starve behind a slow one either.

use std::time::Duration;

use inbox_guarantees::{
    BuilderExt as _, EventLog, OrderPlaced, Running, Sandbox, TestDatabase as _, eventually, order,
};
use inbox_runtime::brokers::memory::MemoryBroker;
use inbox_runtime::outbox::Publish as _;
use inbox_runtime::testing::TimeLimit;
use inbox_runtime::{Inbox, MessageId, State, Tx, inbox_handler};
use sqlx::postgres::{PgPoolOptions, PgRow};
use sqlx::{AssertSqlSafe, ConnectOptions as _, Executor as _, PgConnection, Postgres, Row as _};

use crate::pooler::through_pooler;

/// Longer than any test.
const HOUR: Duration = Duration::from_hours(1);

/// An inbox that only relays, and in which no setting ends a wait for a connection.
struct Relay {
    sandbox: Sandbox<Postgres>,
    next: MemoryBroker,
    running: Running,
}

impl Relay {
    async fn start(options: PgPoolOptions) -> Self {
        let (sandbox, next) = (Postgres::fresh(2).await, MemoryBroker::new());
        let pool = options
            .acquire_timeout(HOUR)
            .connect_lazy_with(through_pooler(&sandbox));
        let inbox = Inbox::builder(pool)
            .behind_transaction_pooler()
            .commit_timeout(HOUR)
            .fast_polls()
            .relay(next.clone());
        Self {
            running: inbox.start().await,
            sandbox,
            next,
        }
    }

    /// Returns another client, which holds one of the pooler's two server sessions.
    async fn neighbor(&self) -> PgConnection {
        let mut neighbor = through_pooler(&self.sandbox).connect().await.unwrap();
        neighbor.execute(sqlx::raw_sql("BEGIN")).await.unwrap();
        neighbor
    }

    /// Publishes a message, and returns once a round has waited with it for `seconds`.
    async fn publish_and_let_a_round_wait(&self, seconds: f32) {
        let mut tx = self.sandbox.pool.begin().await.unwrap();
        tx.publish("charges", &1).await.unwrap();
        tx.commit().await.unwrap();
        let round = format!(
            "pg_stat_activity JOIN pg_locks USING (pid) WHERE datname = current_database() \
             AND relation = 'inbox_locks'::regclass AND xact_start < now() - interval '{seconds} s'"
        );
        self.sandbox.until_count(1, &round).await;
        assert_eq!(self.sent(), 0, "sent before the barrier");
    }

    /// Pauses the pooler for this test's database, which waits for all transactions, and then resumes it.
    ///
    /// The `neighbor` ends its transaction once the pause has begun.
    async fn pause_and_resume(&self, neighbor: PgConnection) {
        let options = self.sandbox.pool.connect_options();
        let database = options.get_database().unwrap();
        let console = |command| console(&self.sandbox, command);
        let yielding = async {
            eventually("the pause has begun", || async {
                let databases = console("SHOW DATABASES".to_owned()).await;
                let mut paused = databases.iter().filter(|it| it.get::<i32, _>("paused") > 0);
                paused.any(|it| it.get::<&str, _>("name") == database)
            })
            .await;
            roll_back(neighbor).await;
        };
        let pausing = console(format!("PAUSE {database}"));
        let pausing = TimeLimit::new(Duration::from_mins(1)).wait_for(pausing);
        let (paused, ()) = tokio::join!(pausing, yielding);
        console(format!("RESUME {database}")).await;
        assert!(
            paused.is_some(),
            "the pause and the relay wait for each other"
        );
    }

    fn sent(&self) -> usize {
        self.next.queue_state("charges").ready
    }

    fn assert_no_alerts(&self) {
        assert_eq!(self.running.monitor().health().alerts, []);
    }

    async fn stop_once_sent(self) {
        eventually("it is sent", || async { self.sent() > 0 }).await;
        self.running.stop().await;
        assert_eq!(self.next.queue_state("charges").ready, 1);
    }
}

async fn console(sandbox: &Sandbox<Postgres>, command: String) -> Vec<PgRow> {
    let options = through_pooler(sandbox).database("pgbouncer");
    let mut conn = options.connect().await.unwrap();
    let rows = conn.fetch_all(sqlx::raw_sql(AssertSqlSafe(command)));
    rows.await.unwrap()
}

async fn roll_back(mut conn: PgConnection) {
    conn.execute(sqlx::raw_sql("ROLLBACK")).await.unwrap();
}

async fn pause_before_the_barrier(options: PgPoolOptions) {
    let relay = Relay::start(options).await;
    let neighbor = relay.neighbor().await;
    relay.publish_and_let_a_round_wait(0.5).await;
    relay.pause_and_resume(neighbor).await;
    relay.assert_no_alerts();
    relay.stop_once_sent().await;
}

/// The pool tests a connection before it returns it, and that needs a server session too.
#[tokio::test]
async fn a_pause_does_not_wait_for_a_round_that_waits_for_the_pool() {
    pause_before_the_barrier(PgPoolOptions::new().min_connections(5)).await;
}

#[tokio::test]
async fn a_pause_does_not_wait_for_a_round_that_waits_for_begin() {
    pause_before_the_barrier(PgPoolOptions::new().test_before_acquire(false)).await;
}

#[tokio::test]
async fn a_pause_does_not_wait_for_a_round_that_waits_for_standbys() {
    let (log, _guard) = EventLog::of_thread();
    let relay = Relay::start(PgPoolOptions::new()).await;
    let require = r#"INSERT INTO inbox_consumers (consumer_name, id_rules, standbys)
        VALUES ('billing', '[]', '{"count": 0, "names": ["missing"]}')"#;
    relay.sandbox.run(require).await;
    // A round does not give up while it can watch the standbys, because they may always lag that much.
    relay.publish_and_let_a_round_wait(3.0).await;
    relay.pause_and_resume(relay.neighbor().await).await;
    let text = log.text();
    assert!(!text.contains("its standbys are missing"), "{text}");
    assert_eq!(relay.sent(), 0);
    relay.sandbox.run("DELETE FROM inbox_consumers").await;
    relay.stop_once_sent().await;
}

#[tokio::test]
async fn the_relay_sends_through_a_pooler_that_always_takes_longer_than_its_first_limit() {
    let relay = Relay::start(PgPoolOptions::new()).await;
    let neighbor = relay.neighbor().await;
    relay.publish_and_let_a_round_wait(3.0).await;
    relay.assert_no_alerts();
    roll_back(neighbor).await;
    relay.stop_once_sent().await;
}

/// Publishes another message for each one that it bills, so that the backlog never ends.
#[inbox_handler(consumer = "billing")]
async fn endless(
    placed: OrderPlaced,
    tx: &mut Tx<Postgres>,
    id: MessageId,
    State(broker): State<MemoryBroker>,
) -> sqlx::Result<()> {
    broker.publish("orders", order(&format!("m-{}", fastrand::u64(..))));
    Postgres::bill(tx, &placed, id.as_str()).await
}

/// There are twice as many workers as server sessions. Without hooks or waiting tasks, only time ends their chains.
#[tokio::test(flavor = "multi_thread")]
async fn busy_workers_leave_a_server_session_to_other_clients_and_to_a_pause() {
    let sandbox = Postgres::fresh(2).await;
    (0..64).for_each(|n| sandbox.publish(order(&format!("m-{n}"))));
    let pool = PgPoolOptions::new().connect_lazy_with(through_pooler(&sandbox));
    let inbox = sandbox
        .inbox_on(pool)
        .register(endless::handler())
        .state(sandbox.broker.clone());
    let running = inbox
        .behind_transaction_pooler()
        .concurrency(4)
        .start()
        .await;
    let until_billed = async |more| {
        let wanted = sandbox.ledger_total().await + more;
        eventually("messages are billed", || async {
            sandbox.ledger_total().await >= wanted
        })
        .await;
    };
    until_billed(100).await;

    let options = sandbox.pool.connect_options();
    let database = options.get_database().unwrap();
    let served = async {
        let mut neighbor = through_pooler(&sandbox).connect().await.unwrap();
        for _ in 0..10 {
            neighbor.execute(sqlx::raw_sql("SELECT")).await.unwrap();
        }
        console(&sandbox, format!("PAUSE {database}")).await;
    };
    let served = TimeLimit::new(Duration::from_secs(30))
        .wait_for(served)
        .await;
    console(&sandbox, format!("RESUME {database}")).await;
    until_billed(100).await;
    running.stop().await;

    assert!(
        served.is_some(),
        "the workers have kept their server sessions"
    );
    assert_eq!(sandbox.claims_total().await, sandbox.ledger_total().await);
    sandbox.assert_balanced().await;
}
