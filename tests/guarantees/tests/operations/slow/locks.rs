//! A long lock on the inbox's tables is only a pause. The process leaves no sessions on the server meanwhile.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use inbox_guarantees::servers::OwnServer;
use inbox_guarantees::{
    BuilderExt as _, OrderPlaced, Sandbox, TestDatabase, bill, environment, eventually, order,
};
use inbox_runtime::admin::{Admin, Filter};
use inbox_runtime::config::{PurgePolicy, Retention};
use inbox_runtime::handler::HandlerFn;
use inbox_runtime::monitor::AlertKind;
use inbox_runtime::schema::Tables;
use inbox_runtime::{
    Envelope, HandlerError, InboxBuilder, MessageId, State, Steps, Tx, inbox_handler,
};
use sqlx::pool::PoolOptions;
use sqlx::postgres::PgConnectOptions;
use sqlx::{AssertSqlSafe, Connection as _, Executor, MySql, Pool, Postgres};
use tokio::sync::Barrier;

const POOL: u32 = 12;

/// The connections outside the pool, and the statements that the server ends just after their clients have given up.
const MARGIN: usize = 6;

const TABLES: [&str; 10] = [
    "inbox_processed_messages",
    "inbox_dead_letters",
    "inbox_attempts",
    "inbox_messages",
    "inbox_outbox",
    "inbox_steps",
    "inbox_consumers",
    "inbox_relay",
    "inbox_reports",
    "inbox_locks",
];

trait Locking: TestDatabase {
    /// Gives a session its own limit on lock waits, and reads that back as [`Self::OWN_LIMIT`].
    const SET_LIMIT: &str;
    const READ_LIMIT: &str;
    const OWN_LIMIT: &str;

    /// An id for each statement that waits for a table, in this database.
    const WAITING: &str;

    fn lock(tables: &[&str]) -> String;

    fn handlers() -> [HandlerFn<Self>; 2];
}

macro_rules! handlers {
    ($db:ty) => {{
        #[inbox_handler(
            consumer = "billing",
            on = "OrderPlaced",
            max_attempts = 1,
            timeout = "12s"
        )]
        async fn charge(
            order: OrderPlaced,
            tx: &mut Tx<$db>,
            id: MessageId,
        ) -> Result<(), HandlerError> {
            bill!($db, order, id, tx);
            tx.publish("events", &id.as_str()).await?;
            Ok(())
        }

        #[inbox_handler(
            consumer = "later",
            on = "Stored",
            max_attempts = 1,
            timeout = "12s",
            mode = "stored"
        )]
        async fn charge_later(
            order: OrderPlaced,
            tx: &mut Tx<$db>,
            id: MessageId,
        ) -> Result<(), HandlerError> {
            charge(order, tx, id).await
        }

        [charge::handler(), charge_later::handler()]
    }};
}

impl Locking for Postgres {
    const SET_LIMIT: &str = "SET lock_timeout = '77min'";
    const READ_LIMIT: &str = "SHOW lock_timeout";
    const OWN_LIMIT: &str = "77min";
    const WAITING: &str = "SELECT pid || query_start::text FROM pg_stat_activity \
        WHERE datname = current_database() AND wait_event = 'relation'";

    fn lock(tables: &[&str]) -> String {
        format!("BEGIN; LOCK TABLE {}", tables.join(", "))
    }

    fn handlers() -> [HandlerFn<Self>; 2] {
        handlers!(Postgres)
    }
}

impl Locking for MySql {
    const SET_LIMIT: &str = "SET lock_wait_timeout = 7777, innodb_lock_wait_timeout = 888";
    const READ_LIMIT: &str = "SELECT CONCAT(@@lock_wait_timeout, ' ', @@innodb_lock_wait_timeout)";
    const OWN_LIMIT: &str = "7777 888";
    const WAITING: &str = "/*M! SELECT CAST(QUERY_ID AS CHAR) FROM information_schema.PROCESSLIST \
            WHERE DB = DATABASE() AND STATE */ \
        /*!80000 SELECT CONCAT(THREAD_ID, '/', EVENT_ID) FROM performance_schema.events_statements_current \
            JOIN performance_schema.threads USING (THREAD_ID) WHERE PROCESSLIST_DB = DATABASE() AND PROCESSLIST_STATE */ \
        LIKE 'Waiting for%lock'";

    fn lock(tables: &[&str]) -> String {
        format!("LOCK TABLES {} WRITE", tables.join(" WRITE, "))
    }

    fn handlers() -> [HandlerFn<Self>; 2] {
        handlers!(MySql)
    }
}

fn pool_with_own_limit<Db: Locking>(sandbox: &Sandbox<Db>) -> Pool<Db>
where
    for<'c> &'c mut Db::Connection: Executor<'c, Database = Db>,
{
    PoolOptions::new()
        .max_connections(POOL)
        .after_connect(|conn, _| {
            Box::pin(async { sqlx::raw_sql(Db::SET_LIMIT).execute(conn).await.map(drop) })
        })
        .connect_lazy_with(Clone::clone(&*sandbox.pool.connect_options()))
}

/// Returns an inbox in which every background task runs often.
fn busy<Db: Locking>(sandbox: &Sandbox<Db>, pool: &Pool<Db>) -> InboxBuilder<Db> {
    let [inline, stored] = Db::handlers();
    let purge = PurgePolicy::default().interval(Duration::from_secs(1));
    let inbox = sandbox
        .inbox_on(pool.clone())
        .register(inline)
        .register(stored);
    inbox
        .relay(sandbox.broker.clone())
        .retention(Retention::default().purge(purge))
        .report_interval(Duration::from_secs(1))
        .fast_polls()
}

/// How long a lock lasts at least. `INBOX_TEST_LOCK_SECONDS` can ask for more than the tests need.
fn min_lock_time() -> Duration {
    let seconds = std::env::var("INBOX_TEST_LOCK_SECONDS").ok();
    Duration::from_secs(seconds.map_or(0, |it| it.parse().unwrap()))
}

/// Runs `lock` beside an inbox until each of its waits has been given up twice, and counts the waiting sessions.
async fn assert_only_a_pause<Db: Locking>(
    sandbox: &Sandbox<Db>,
    inbox: InboxBuilder<Db>,
    lock: &str,
) where
    for<'c> &'c mut Db::Connection: Executor<'c, Database = Db>,
{
    let running = inbox.start().await;
    let mut ids = Vec::new();
    let mut publish = || {
        for kind in ["OrderPlaced", "Stored"] {
            // With one account, a handler could time out waiting for another, which costs an attempt.
            let id = format!("m-{}", ids.len());
            let order = Envelope::new(format!(r#"{{"account": "{id}", "amount": 0}}"#));
            sandbox.publish(order.id(&*id).message_type(kind));
            ids.push(id);
        }
    };
    (0..20).for_each(|_| publish());
    eventually("the inbox is busy", || async {
        sandbox.ledger_total().await > 4
    })
    .await;
    let mut holder = sandbox.pool.acquire().await.unwrap().detach();
    // The lock may deadlock with a transaction of the inbox.
    while sqlx::raw_sql(AssertSqlSafe(lock))
        .execute(&mut holder)
        .await
        .is_err()
    {
        sqlx::raw_sql("ROLLBACK")
            .execute(&mut holder)
            .await
            .unwrap();
    }
    (0..5).for_each(|_| publish());

    // Without a limit on the server, no wait would ever leave the list.
    let (locked_at, mut most) = (tokio::time::Instant::now(), 0);
    for round in 0.. {
        let waiting = async || BTreeSet::from_iter(sandbox.texts(Db::WAITING).await);
        eventually(&format!("a task waits for {lock}"), || async {
            !waiting().await.is_empty()
        })
        .await;
        tokio::time::sleep(Duration::from_secs(2)).await;
        let earlier = waiting().await;
        let peak = std::cell::Cell::new(most);
        eventually(
            &format!("the server has ended the waits for {lock}"),
            || async {
                tokio::time::sleep(Duration::from_millis(200)).await;
                let now = waiting().await;
                peak.set(peak.get().max(now.len()));
                now.is_disjoint(&earlier)
            },
        )
        .await;
        most = peak.get();
        if round > 0 && locked_at.elapsed() >= min_lock_time() {
            break;
        }
    }
    println!("at most {most} sessions waited for {lock}");
    assert!(
        most <= POOL as usize + MARGIN,
        "{most} sessions waited for {lock}"
    );
    let alerts = running.monitor().health().alerts;
    assert!(
        alerts.iter().all(|it| it.kind != AlertKind::NotStored),
        "{alerts:?}"
    );

    holder.close().await.unwrap();
    let total = ids.len().try_into().unwrap();
    sandbox
        .until_count(total, "inbox_outbox WHERE status = 'sent'")
        .await;
    running.stop().await;
    sandbox.assert_stored_exactly(ids).await;
    assert_eq!(sandbox.dead_letters().await, [""; 0]);
}

async fn assert_own_limits<Db: Locking>(pool: &Pool<Db>) {
    // Each query needs another connection, because the others stay checked out.
    let mut checked = Vec::new();
    for _ in 1..pool.size() {
        assert_eq!(Db::texts(pool, Db::READ_LIMIT).await, [Db::OWN_LIMIT]);
        checked.push(pool.acquire().await.unwrap());
    }
}

async fn with_locked<Db: Locking>(tables: &[&str])
where
    for<'c> &'c mut Db::Connection: Executor<'c, Database = Db>,
{
    let sandbox = Db::fresh(3).await;
    let pool = pool_with_own_limit(&sandbox);
    assert_only_a_pause(&sandbox, busy(&sandbox, &pool), &Db::lock(tables)).await;
    assert_own_limits(&pool).await;
}

inbox_guarantees::on_each_server!(
    #[tokio::test(flavor = "multi_thread")]
    async fn a_lock_on_any_table_leaves_no_sessions() {
        let single = [
            "inbox_messages",
            "inbox_outbox",
            "inbox_reports",
            "inbox_consumers",
        ];
        let single = single.map(|table| Box::pin(async move { with_locked::<Db>(&[table]).await }));
        tokio::join!(
            futures_util::future::join_all(single),
            Box::pin(with_locked::<Db>(&TABLES))
        );
    }
);

#[tokio::test(flavor = "multi_thread")]
async fn a_lock_leaves_no_sessions_behind_a_pooler() {
    let sandbox = Postgres::fresh(3).await;
    let pooler: PgConnectOptions = environment("PGBOUNCER_URL").parse().unwrap();
    let pooler = pooler.database(sandbox.pool.connect_options().get_database().unwrap());
    let pool = PoolOptions::new()
        .max_connections(POOL)
        .connect_lazy_with(pooler);
    let inbox = busy(&sandbox, &pool).behind_transaction_pooler();
    assert_only_a_pause(&sandbox, inbox, &Postgres::lock(&TABLES)).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_backup_leaves_no_sessions_on_mysql() {
    let server = OwnServer::start("mysql");
    let sandbox = Sandbox::on_mysql_server(&server.url("MYSQL_URL"), 3).await;
    let pool = pool_with_own_limit(&sandbox);
    assert_only_a_pause(
        &sandbox,
        busy(&sandbox, &pool),
        "FLUSH TABLES WITH READ LOCK",
    )
    .await;
    assert_own_limits(&pool).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn during_a_backup_operators_can_read_and_a_start_names_the_lock_on_mysql() {
    let server = OwnServer::start("mysql");
    let sandbox = Sandbox::on_mysql_server(&server.url("MYSQL_URL"), 6).await;
    let pool = sandbox.lazy_pool(POOL);
    let running = busy(&sandbox, &pool).start().await;
    sandbox
        .deliver(order("m-1").message_type("OrderPlaced"))
        .await;
    running.stop().await;
    // The second is what `mariadb-dump` and `mysqldump` take by default.
    let dump = format!("LOCK TABLES {} READ", TABLES.join(" READ, "));
    for lock in ["FLUSH TABLES WITH READ LOCK", &dump] {
        let mut holder = sandbox.pool.acquire().await.unwrap().detach();
        holder.execute(AssertSqlSafe(lock)).await.unwrap();
        let tables = Tables::default();
        let admin = Admin::open(sandbox.pool.clone(), &tables).await.unwrap();
        assert_eq!(Box::pin(admin.status()).await.unwrap().consumers.len(), 2);
        assert_eq!(admin.dead_letters().count(&Filter::new()).await.unwrap(), 0);
        assert_eq!(admin.outbox().size().await.unwrap().dead, 0);

        let checking = Box::pin(Admin::check(&sandbox.pool, &tables));
        let (checked, built) = tokio::join!(checking, busy(&sandbox, &pool).build());
        // An inbox that has nothing to record can start beside a dump, whose lock only its trial claim meets.
        let refusal = built.err().map(|it| it.to_string());
        assert_eq!(refusal.is_some(), lock != dump, "{refusal:?}");
        for text in [format!("{:?}", checked.unwrap())]
            .into_iter()
            .chain(refusal)
        {
            assert!(
                text.contains("a lock may be holding up writes"),
                "{lock}: {text}"
            );
            assert!(
                !text.contains("XA") && !text.contains("Galera"),
                "{lock}: {text}"
            );
        }
        holder.close().await.unwrap();
    }
}

/// Its call meets the test twice, so a repeated call would never return.
#[inbox_handler(consumer = "billing", timeout = "2m")]
async fn call_and_charge(
    order: OrderPlaced,
    steps: Steps<MySql>,
    id: MessageId,
    State(test): State<Arc<Barrier>>,
) -> Result<(), HandlerError> {
    let call = async |_| {
        test.wait().await;
        test.wait().await;
        Ok::<_, HandlerError>(())
    };
    steps.run("call", call).await?;
    let mut tx = steps.begin().await;
    bill!(MySql, order, id, tx);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn the_server_ends_the_wait_of_a_steps_result_on_mysql() {
    let (sandbox, call) = (MySql::fresh(3).await, Arc::new(Barrier::new(2)));
    let pool = pool_with_own_limit(&sandbox);
    let inbox = sandbox.inbox_on(pool.clone()).state(Arc::clone(&call));
    let running = inbox.register(call_and_charge::handler()).start().await;
    sandbox.publish(order("m-1"));
    call.wait().await;
    let mut holder = sandbox.pool.acquire().await.unwrap().detach();
    let lock = sqlx::raw_sql("LOCK TABLES inbox_steps READ");
    lock.execute(&mut holder).await.unwrap();
    call.wait().await;

    let waiting = async || BTreeSet::from_iter(sandbox.texts(MySql::WAITING).await);
    eventually("the result waits", || async { !waiting().await.is_empty() }).await;
    let earlier = waiting().await;
    eventually("the server has ended that wait", || async {
        waiting().await.is_disjoint(&earlier)
    })
    .await;
    holder.close().await.unwrap();
    sandbox.until_acked().await;
    running.stop().await;
    sandbox.assert_stored_once("m-1").await;
    assert_own_limits(&pool).await;
}
