//! Claim and effect live in one database, so they are lost and restored together. Messages that are published again
//! keep their ids.

use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};

use inbox_guarantees::dispatch::Serve as _;
use inbox_guarantees::{
    BuilderExt as _, OrderPlaced, Sandbox, TestDatabase, all_acked, bill, environment,
    on_each_database_tiered, order,
};
use inbox_runtime::{HandlerError, MessageId, State, Tx, inbox_handler};
use sqlx::{AssertSqlSafe, Connection as _, MySql, MySqlConnection, Pool, Postgres, Sqlite};

#[derive(Clone, Default)]
struct Entered(Arc<AtomicU32>);

#[derive(Clone)]
struct Destination(String);

on_each_database_tiered!(
    #[inbox_handler(consumer = "billing")]
    pub(super) async fn charge(
        order: OrderPlaced,
        tx: &mut Tx<Db>,
        id: MessageId,
        State(entered): State<Entered>,
    ) -> Result<(), HandlerError> {
        entered.0.fetch_add(1, Ordering::SeqCst);
        bill!(Db, order, id, tx);
        Ok(())
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn after_a_restore_a_message_is_processed_again_and_stored_once() {
        let mut sandbox = Db::fresh(10).await;
        let entered = Entered::default();
        let deliver = async |sandbox: &Sandbox<Db>, id: &str| {
            let running = sandbox
                .inbox()
                .serve(charge::handler())
                .state(entered.clone())
                .start()
                .await;
            sandbox.broker.publish_copies("orders", order(id), 2);
            sandbox.until_acked().await;
            running.stop().await;
        };
        deliver(&sandbox, "m-0").await;
        let snapshot = Db::snapshot(&mut sandbox).await;
        deliver(&sandbox, "m-1").await;
        sandbox.assert_stored_once("m-1").await;

        Db::restore(&mut sandbox, &snapshot).await;
        assert_eq!(sandbox.ledger_rows("m-1").await, 0);
        assert_eq!(sandbox.claims("m-1").await, 0);
        for id in ["m-0", "m-1"] {
            deliver(&sandbox, id).await;
            sandbox.assert_stored_once(id).await;
        }
        assert_eq!(sandbox.ledger_total().await, 2);
        assert_eq!(
            entered.0.load(Ordering::SeqCst),
            3,
            "m-0 once, m-1 before and after the restore"
        );
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn after_a_restore_the_next_service_books_a_message_once() {
        let (mut sandbox, next) = (Db::fresh(10).await, Db::fresh(10).await);
        let downstream = next
            .builder()
            .source("charges", next.broker.queue("charges"))
            .serve(charge::handler())
            .state(Entered::default());
        let downstream = downstream.start().await;
        // The backup is older than the service's first start.
        let snapshot = Db::snapshot(&mut sandbox).await;
        for _ in 0..2 {
            Db::restore(&mut sandbox, &snapshot).await;
            let inbox = sandbox
                .inbox()
                .register(forward::handler())
                .state(Destination("charges".to_owned()))
                .relay(next.broker.clone());
            let running = inbox.start().await;
            sandbox.deliver(order("m-1")).await;
            until_sent(&sandbox, 1).await;
            running.stop().await;
            sandbox.assert_stored_once("m-1").await;
        }
        all_acked(&next.broker).await;
        downstream.stop().await;
        assert_eq!(next.ledger_total().await, 1);
    }

    #[inbox_handler(consumer = "orders")]
    pub(super) async fn forward(
        order: OrderPlaced,
        tx: &mut Tx<Db>,
        id: MessageId,
        State(to): State<Destination>,
    ) -> Result<(), HandlerError> {
        bill!(Db, order, id, tx);
        tx.publish(to.0, &order).await?;
        Ok(())
    }
);

async fn until_sent<Db: TestDatabase>(sandbox: &Sandbox<Db>, count: i64) {
    sandbox
        .until_count(count, "inbox_outbox WHERE status = 'sent'")
        .await;
}

mod slow {
    use inbox_guarantees::kafka::TestTopic;
    use inbox_runtime::brokers::kafka::Kafka;

    use super::*;

    /// Runs the service until it has handled the whole topic and sent `total` messages since its tables were created.
    async fn catch_up(
        sandbox: &Sandbox<Postgres>,
        orders: &TestTopic,
        charges: &TestTopic,
        total: i64,
    ) {
        let inbox = sandbox
            .builder()
            .source("orders", orders.source())
            .register(postgres::forward::handler())
            .state(Destination(charges.name.clone()))
            .relay(Kafka::new(&*charges.brokers).publisher());
        let running = inbox.start().await;
        orders.until_committed().await;
        until_sent(sandbox, total).await;
        running.stop().await;
        orders.until_members(0).await;
    }

    /// Follows the guide's chapter "Restoring a backup".
    #[tokio::test(flavor = "multi_thread")]
    async fn a_restore_and_a_rewind_of_kafka_lose_and_repeat_nothing_in_either_service() {
        let (mut sandbox, next) = (Postgres::fresh(10).await, Postgres::fresh(10).await);
        let (orders, charges) = (TestTopic::new(2).await, TestTopic::new(1).await);
        let downstream = next
            .builder()
            .source("charges", charges.source())
            .register(postgres::charge::handler())
            .state(Entered::default());
        let downstream = downstream.start().await;
        let ids = Vec::from_iter((0..30).map(|number| format!("m-{number}")));
        let publish = async |ids: &[String]| {
            for id in ids {
                orders.publish(order(id).key(id)).await;
            }
        };

        publish(&ids[..10]).await;
        catch_up(&sandbox, &orders, &charges, 10).await;
        // These wait in the topic during the backup, so rewinding only to its time would lose them.
        publish(&ids[10..20]).await;
        let snapshot = Postgres::snapshot(&mut sandbox).await;
        publish(&ids[20..]).await;
        catch_up(&sandbox, &orders, &charges, 30).await;

        Postgres::restore(&mut sandbox, &snapshot).await;
        assert_eq!(sandbox.ledger_total().await, 10);
        orders.set_back().await;
        catch_up(&sandbox, &orders, &charges, 30).await;
        charges.until_committed().await;
        downstream.stop().await;

        sandbox.assert_stored_exactly(ids).await;
        assert!(
            charges.ends().await[0] >= 50,
            "20 messages are published again"
        );
        assert_eq!(
            (next.ledger_total().await, next.balance("acc-1").await),
            (30, 3000)
        );
    }
}

trait Restorable: TestDatabase {
    /// Copies the database and returns the copy's name.
    async fn snapshot(sandbox: &mut Sandbox<Self>) -> String;

    /// Replaces the database with the copy.
    async fn restore(sandbox: &mut Sandbox<Self>, snapshot: &str);
}

impl Restorable for Postgres {
    async fn snapshot(sandbox: &mut Sandbox<Self>) -> String {
        let name = name_of(sandbox);
        sandbox.pool.close().await;
        let snapshot = format!("{name}_snapshot");
        as_admin(&format!("CREATE DATABASE {snapshot} TEMPLATE {name}")).await;
        reopen(sandbox);
        snapshot
    }

    async fn restore(sandbox: &mut Sandbox<Self>, snapshot: &str) {
        let name = name_of(sandbox);
        sandbox.pool.close().await;
        as_admin(&format!("DROP DATABASE {name}")).await;
        as_admin(&format!(
            "CREATE DATABASE {name} TEMPLATE {snapshot} OWNER inbox"
        ))
        .await;
        reopen(sandbox);
    }
}

fn name_of(sandbox: &Sandbox<Postgres>) -> String {
    let options = sandbox.pool.connect_options();
    options.get_database().expect("a database").to_owned()
}

async fn as_admin(sql: &str) {
    let mut conn = sqlx::PgConnection::connect(&environment("POSTGRES_ADMIN_URL"))
        .await
        .unwrap();
    sqlx::raw_sql(AssertSqlSafe(sql))
        .execute(&mut conn)
        .await
        .unwrap_or_else(|error| panic!("{sql}: {error}"));
}

impl Restorable for MySql {
    async fn snapshot(sandbox: &mut Sandbox<Self>) -> String {
        let options = sandbox.pool.connect_options();
        let name = options.get_database().expect("a database");
        let snapshot = format!("{name}_snapshot");
        copy(&mut sandbox.pool.acquire().await.unwrap(), name, &snapshot).await;
        snapshot
    }

    async fn restore(sandbox: &mut Sandbox<Self>, snapshot: &str) {
        let options = sandbox.pool.connect_options();
        let name = options.get_database().expect("a database");
        // Uses one connection, because a new one would try to open the dropped database.
        let mut conn = sandbox.pool.acquire().await.unwrap();
        run(&mut conn, &format!("DROP DATABASE {name}")).await;
        copy(&mut conn, snapshot, name).await;
        drop(conn);
        // The pool's sessions have lost their current database.
        sandbox.pool.close().await;
        reopen(sandbox);
    }
}

async fn copy(conn: &mut MySqlConnection, from: &str, to: &str) {
    let tables =
        format!("SELECT TABLE_NAME FROM information_schema.TABLES WHERE TABLE_SCHEMA = '{from}'");
    let tables: Vec<String> = sqlx::query_scalar(AssertSqlSafe(tables))
        .fetch_all(&mut *conn)
        .await
        .unwrap();
    let mut copy = format!("CREATE DATABASE {to};");
    for table in tables {
        copy.push_str(&format!(
            "CREATE TABLE {to}.{table} LIKE {from}.{table}; INSERT INTO {to}.{table} SELECT * FROM {from}.{table};"
        ));
    }
    run(conn, &copy).await;
}

async fn run(conn: &mut MySqlConnection, sql: &str) {
    sqlx::raw_sql(AssertSqlSafe(sql))
        .execute(conn)
        .await
        .unwrap_or_else(|error| panic!("{sql}: {error}"));
}

impl Restorable for Sqlite {
    async fn snapshot(sandbox: &mut Sandbox<Self>) -> String {
        let snapshot = format!("{}.snapshot", sandbox.url);
        sandbox.run(&format!("VACUUM INTO '{snapshot}'")).await;
        snapshot
    }

    async fn restore(sandbox: &mut Sandbox<Self>, snapshot: &str) {
        // Closing the last connection removes the write-ahead log.
        sandbox.pool.close().await;
        std::fs::copy(snapshot, &sandbox.url).unwrap();
        reopen(sandbox);
    }
}

fn reopen<Db: TestDatabase>(sandbox: &mut Sandbox<Db>) {
    let options = Clone::clone(&*sandbox.pool.connect_options());
    let pool: Pool<Db> = sandbox.pool.options().clone().connect_lazy_with(options);
    sandbox.pool = pool;
}
