//! During a database outage, nothing is acked and no attempt is counted. Afterward, each message is processed once.

use std::collections::HashMap;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use inbox_core::adapter::Source;
use inbox_guarantees::child::{Consumer, Orders};
use inbox_guarantees::dispatch::Serve as _;
use inbox_guarantees::outage::{Hosted, OwnDatabase};
use inbox_guarantees::rabbitmq::TestQueue;
use inbox_guarantees::recorded::{Record, Recorded};
use inbox_guarantees::{
    OrderPlaced, Running, Sandbox, TestDatabase, bill, environment, eventually, on_each_database,
    order, workers,
};
use inbox_runtime::__internal::Handler;
use inbox_runtime::brokers::memory::MemoryBroker;
use inbox_runtime::brokers::rabbitmq::QueueKind;
use inbox_runtime::extract::Attempt;
use inbox_runtime::testing::FailPoint;
use inbox_runtime::{
    HandlerError, Inbox, MessageId, Place, SourceConfig, State, Tx, inbox_handler,
};
use sqlx::pool::PoolConnection;
use sqlx::{Executor as _, MySql, PgPool, Postgres, Sqlite};

const MESSAGES: usize = 10;

/// The time of each message's first commit.
type Commits = Arc<Mutex<HashMap<String, Instant>>>;

/// No handler returns while a test holds its write lock.
type Brake = Arc<tokio::sync::RwLock<()>>;

/// Builds an inbox that records its settles and commits.
async fn inbox<H: Handler>(
    database: &OwnDatabase<H::Db>,
    source: impl Source,
    handler: H,
    brake: Brake,
) -> (Inbox<H::Db>, Record, Commits)
where
    H::Db: TestDatabase,
{
    let (source, record) = Recorded::new(source);
    let commits = Commits::default();
    let inbox = Inbox::builder(database.pool(5))
        .source("orders", SourceConfig::new(source).id([Place::IdProperty]))
        .serve(handler)
        .state(brake)
        .concurrency(workers::<H::Db>(2))
        .prefetch(MESSAGES)
        // Shorter than the outage, so that waits for SQLite's lock also time out.
        .claim_timeout(Duration::from_secs(1))
        .on_fail_point({
            let commits = Arc::clone(&commits);
            move |point, id| {
                if point == FailPoint::AfterCommit {
                    let mut commits = commits.lock().unwrap();
                    commits.entry(id.to_owned()).or_insert_with(Instant::now);
                }
            }
        })
        .build()
        .await
        .unwrap();
    (inbox, record, commits)
}

async fn all_are_acked(record: &Record) {
    eventually("all is acked", || async { record.acks().len() >= MESSAGES }).await;
}

/// Asserts that each message was acked after its commit, took effect once, and has no recorded failure.
async fn assert_processed_once<Db: TestDatabase>(
    sandbox: &Sandbox<Db>,
    prefix: &str,
    record: &Record,
    commits: &Commits,
) {
    all_are_acked(record).await;
    let commits = commits.lock().unwrap().clone();
    for (id, acked) in record.acks() {
        // An in-doubt commit is not in the list. Its ack follows a lookup of the claim.
        if let Some(committed) = commits.get(&id) {
            assert!(*committed < acked, "{id} was acked before its commit");
        }
    }
    for n in 0..MESSAGES {
        let id = format!("{prefix}-{n}");
        sandbox.assert_stored_once(&id).await;
        assert_eq!(sandbox.attempts(&id).await, 0, "{id}");
    }
    assert!(sandbox.dead_letters().await.is_empty());
}

/// Asserts that the second half of the messages, which arrives during the outage, is not acked while it lasts.
///
/// An ack of the first half may still be on its way, because its commit came before the outage.
async fn no_ack_during_the_outage(records: &[&Record]) {
    // Longer than the claim timeout and several retries.
    tokio::time::sleep(Duration::from_secs(3)).await;
    for (id, _) in records.iter().flat_map(|record| record.acks()) {
        let number: usize = id.split_once('-').unwrap().1.parse().unwrap();
        assert!(number < MESSAGES / 2, "{id} was acked without a database");
    }
}

/// Publishes one half of the messages.
async fn publish(queue: &TestQueue, half: usize) {
    for n in half * MESSAGES / 2..(half + 1) * MESSAGES / 2 {
        queue.publish(order(&format!("m-{n}"))).await;
    }
}

on_each_database!(
    #[inbox_handler(consumer = "billing")]
    pub(super) async fn charge(
        order: OrderPlaced,
        tx: &mut Tx<Db>,
        id: MessageId,
        Attempt(attempt): Attempt,
        State(brake): State<Brake>,
    ) -> Result<(), HandlerError> {
        // Checks here, because a success deletes the count of attempts.
        if attempt != 1 {
            return Err(HandlerError::reject("the outage was counted"));
        }
        bill!(Db, order, id, tx);
        // Ensures that some messages are in flight when the outage starts.
        tokio::time::sleep(Duration::from_millis(100)).await;
        drop(brake.read().await);
        Ok(())
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn while_the_database_refuses_connections_nothing_is_acked_or_counted() {
        let database = OwnDatabase::<Db>::start(3).await;
        let (memory, queue) = (MemoryBroker::new(), TestQueue::new(QueueKind::Quorum).await);
        let one = inbox(
            &database,
            memory.queue("orders"),
            charge::handler(),
            Brake::default(),
        )
        .await;
        let other = inbox(
            &database,
            queue.source(),
            charge::handler(),
            Brake::default(),
        )
        .await;
        database.stop().await;
        for n in 0..MESSAGES {
            memory.publish("orders", order(&format!("n-{n}")));
            queue.publish(order(&format!("m-{n}"))).await;
        }
        let running = [Running::start(one.0), Running::start(other.0)];
        let mut recorded = Vec::new();
        for (prefix, record, commits) in [("n", one.1, one.2), ("m", other.1, other.2)] {
            eventually("all are taken", || async {
                record.deliveries(&format!("{prefix}-9")) == 1
            })
            .await;
            recorded.push((prefix, record, commits));
        }
        no_ack_during_the_outage(&[&recorded[0].1, &recorded[1].1]).await;
        for (_, record, _) in &recorded {
            assert!(record.acks().is_empty());
            assert_eq!(record.nacks(), 0, "an outage causes no nacks");
        }

        database.again();
        for (_, record, _) in &recorded {
            all_are_acked(record).await;
        }
        for (prefix, record, commits) in &recorded {
            assert_processed_once(&database.sandbox, prefix, record, commits).await;
            assert_eq!(commits.lock().unwrap().len(), MESSAGES);
        }
        for running in running {
            running.stop().await;
        }
        assert_eq!(queue.left().await, 0);
        assert_eq!(
            database.sandbox.balance("acc-1").await,
            200 * i64::try_from(MESSAGES).unwrap()
        );
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn nothing_is_acked_while_the_database_hangs_and_processing_resumes_afterward() {
        let database = OwnDatabase::<Db>::start(3).await;
        let queue = TestQueue::new(QueueKind::Quorum).await;
        let (inbox, record, commits) = inbox(
            &database,
            queue.source(),
            charge::handler(),
            Brake::default(),
        )
        .await;
        publish(&queue, 0).await;
        let running = Running::start(inbox);
        eventually("some are acked", || async { record.acks().len() >= 2 }).await;
        database.pause().await;
        publish(&queue, 1).await;
        no_ack_during_the_outage(&[&record]).await;
        database.resume().await;
        assert_processed_once(&database.sandbox, "m", &record, &commits).await;
        running.stop().await;
        assert_eq!(queue.left().await, 0);
        assert_eq!(record.nacks(), 0, "held, not nacked");
    }
);

/// A server whose COMMITs can be blocked.
trait Stalling: Hosted {
    /// Blocks all COMMITs, and returns a session that must stay open to keep them blocked.
    fn stall(database: &OwnDatabase<Self>) -> impl Future<Output = PoolConnection<Self>> + Send;

    /// Unblocks COMMITs after a crash.
    fn go_on(database: &OwnDatabase<Self>) -> impl Future<Output = ()> + Send;

    /// A query that counts the sessions blocked in COMMIT.
    const STALLED: &str;
}

impl Stalling for Postgres {
    async fn stall(database: &OwnDatabase<Self>) -> PoolConnection<Self> {
        set(
            database,
            "ALTER SYSTEM SET synchronous_standby_names = 'missing'",
        )
        .await;
        database.sandbox.pool.acquire().await.unwrap()
    }

    async fn go_on(database: &OwnDatabase<Self>) {
        set(database, "ALTER SYSTEM RESET synchronous_standby_names").await;
    }

    const STALLED: &str = "SELECT count(*) FROM pg_stat_activity WHERE wait_event = 'SyncRep'";
}

async fn set(database: &OwnDatabase<Postgres>, setting: &str) {
    let admin = PgPool::connect(&database.server().url("POSTGRES_ADMIN_URL")).await;
    let admin = admin.unwrap();
    Postgres::run(&admin, setting).await;
    Postgres::run(&admin, "SELECT pg_reload_conf()").await;
}

impl Stalling for MySql {
    async fn stall(database: &OwnDatabase<Self>) -> PoolConnection<Self> {
        let mut conn = database.sandbox.pool.acquire().await.unwrap();
        let stall = if database.sandbox.is_mariadb().await {
            "BACKUP STAGE START; BACKUP STAGE BLOCK_COMMIT"
        } else {
            // Commits wait for a replica that does not exist.
            "INSTALL PLUGIN rpl_semi_sync_source SONAME 'semisync_source.so'; \
             SET GLOBAL rpl_semi_sync_source_timeout = 600000, GLOBAL rpl_semi_sync_source_enabled = ON"
        };
        conn.execute(stall).await.unwrap();
        conn
    }

    // The crash already ended the stall.
    async fn go_on(_database: &OwnDatabase<Self>) {}

    const STALLED: &str = "SELECT COUNT(*) FROM information_schema.PROCESSLIST WHERE INFO RLIKE '^(SET STATEMENT [^;]*)?XA COMMIT'";
}

/// Crashes the server during handlers, or during commits, which leaves them in doubt.
async fn crashes<H: Handler>(handler: H, under_commits: bool)
where
    H::Db: Stalling,
{
    let database = OwnDatabase::<H::Db>::start(3).await;
    let queue = TestQueue::new(QueueKind::Quorum).await;
    let brake = Brake::default();
    let (inbox, record, commits) = inbox(&database, queue.source(), handler, brake.clone()).await;
    publish(&queue, 0).await;

    let running = Running::start(inbox);
    eventually("some are acked", || async { record.acks().len() >= 2 }).await;
    if under_commits {
        let stalling = H::Db::stall(&database).await;
        publish(&queue, 1).await;
        eventually("a commit does not end", || async {
            database.sandbox.number(H::Db::STALLED).await > 0
        })
        .await;
        database.crash();
        drop(stalling);
    } else {
        // Killing a server can take longer than all the work.
        let _braking = brake.write().await;
        publish(&queue, 1).await;
        eventually("all are taken", || async { record.deliveries("m-9") == 1 }).await;
        database.crash();
    }
    no_ack_during_the_outage(&[&record]).await;
    database.again();
    if under_commits {
        H::Db::go_on(&database).await;
    }
    assert_processed_once(&database.sandbox, "m", &record, &commits).await;
    running.stop().await;
    assert_eq!(queue.left().await, 0);
    assert_eq!(record.nacks(), 0, "held, not nacked");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_server_crash_during_processing_loses_no_message_and_costs_no_attempt_on_postgres() {
    crashes(postgres::charge::handler(), false).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_server_crash_during_processing_loses_no_message_and_costs_no_attempt_on_mysql() {
    crashes(mysql::charge::handler(), false).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_server_crash_during_a_commit_loses_no_message_and_costs_no_attempt_on_postgres() {
    crashes(postgres::charge::handler(), true).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_server_crash_during_a_commit_loses_no_message_and_costs_no_attempt_on_mysql() {
    crashes(mysql::charge::handler(), true).await;
}

/// SQLite has no server that could crash, so its disk fails instead.
#[tokio::test(flavor = "multi_thread")]
async fn a_full_disk_during_processing_loses_no_message_and_costs_no_attempt() {
    let sandbox = Sqlite::fresh(3).await;
    let counts = "CREATE TABLE counts (message_id TEXT); CREATE TRIGGER counts AFTER INSERT ON inbox_attempts \
                  BEGIN INSERT INTO counts VALUES (NEW.message_id); END";
    sandbox.run(counts).await;
    let queue = TestQueue::new(QueueKind::Quorum).await;
    let mut consumer = Consumer::start(
        env!("CARGO_BIN_EXE_consumer"),
        &Orders {
            database: sandbox.url.clone(),
            amqp: environment("AMQP_URL"),
            queue: queue.name.clone(),
            ..Orders::default()
        },
    );
    publish(&queue, 0).await;
    consumer.until_many("step 6 ", MESSAGES / 2).await;
    let before = sandbox.ledger_total().await;
    consumer.let_files_grow(false);
    publish(&queue, 1).await;
    // Only one handler runs at a time, so the commit of the first has failed. A wrong ack would lose its message.
    consumer.until_many("entered ", 2).await;
    assert_eq!(sandbox.ledger_total().await, before);

    consumer.let_files_grow(true);
    let all = i64::try_from(MESSAGES).unwrap();
    sandbox.until_count(all, "ledger").await;
    consumer.stop().await;
    assert_eq!(queue.left().await, 0);
    for n in 0..MESSAGES {
        sandbox.assert_stored_once(&format!("m-{n}")).await;
    }
    assert_eq!(sandbox.dead_letters().await, [""; 0]);
    let counted = sandbox.texts("SELECT message_id FROM counts").await;
    assert_eq!(counted, [""; 0], "the outage was counted");
}
