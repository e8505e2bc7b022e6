//! A schema selects tables and moves nothing, so a service that would start again from nothing is told where they are.

use std::time::Duration;

use inbox_guarantees::{
    BuilderExt as _, DROP_INBOX_TABLES, EventLog, OrderPlaced, TestDatabase as _, bill, order,
};
use inbox_runtime::admin::{Admin, Filter};
use inbox_runtime::config::{Partitions, Retention};
use inbox_runtime::outbox::Publish as _;
use inbox_runtime::schema::Tables;
use inbox_runtime::{HandlerError, MessageId, SourceConfig, State, Tx, inbox_handler};
use sqlx::postgres::PgConnectOptions;
use sqlx::{PgPool, Postgres};

const GUIDE: &str = include_str!("../../../../inbox-runtime/docs/runbooks/moving-tables.md");

#[derive(Clone, Copy)]
struct IsFixed(bool);

#[inbox_handler(consumer = "billing", from = "orders")]
async fn charge(
    order: OrderPlaced,
    tx: &mut Tx<Postgres>,
    id: MessageId,
    State(IsFixed(is_fixed)): State<IsFixed>,
) -> Result<(), HandlerError> {
    if id.as_str() == "rejected" && !is_fixed {
        return Err(HandlerError::reject("a bug"));
    }
    bill!(Postgres, order, id, tx);
    Ok(())
}

#[inbox_handler(consumer = "jobs", from = "jobs")]
async fn job(order: OrderPlaced, tx: &mut Tx<Postgres>, id: MessageId) -> Result<(), HandlerError> {
    bill!(Postgres, order, id, tx);
    Ok(())
}

fn moving_sql() -> &'static str {
    let mut blocks = GUIDE.split("```").filter_map(|it| it.strip_prefix("sql"));
    blocks.find(|it| it.contains("SET SCHEMA")).unwrap()
}

#[tokio::test]
async fn a_second_set_of_tables_names_the_schema_of_the_first() {
    let sandbox = Postgres::fresh(10).await;
    sandbox.run("CREATE SCHEMA app").await;
    let address = PgConnectOptions::clone(&sandbox.pool.connect_options());
    let with_path = PgPool::connect_lazy_with(address.options([("search_path", "app")]));
    for (pool, tables, others) in [
        (
            sandbox.pool.clone(),
            Tables::default().schema("messaging"),
            "`public`",
        ),
        (with_path, Tables::default(), "`messaging`, `public`"),
    ] {
        let inbox = || {
            let inbox = sandbox.inbox_on(pool.clone()).tables(tables.clone());
            inbox.state(IsFixed(true)).register(charge::handler())
        };
        let refused = inbox().build().await.unwrap_err().to_string();
        assert!(refused.contains(others), "{refused}");

        // Only the start that creates the tables warns.
        for warnings in [1, 0] {
            let (log, _guard) = EventLog::of_thread();
            inbox().migrate_on_start().build().await.unwrap();
            let log = log.text();
            let naming = log
                .lines()
                .filter(|it| it.contains("WARN") && it.contains(others));
            assert_eq!(naming.count(), warnings, "{log}");
        }
    }
}

#[tokio::test]
async fn the_first_set_of_tables_raises_no_warning() {
    let sandbox = Postgres::fresh(10).await;
    sandbox.run(DROP_INBOX_TABLES).await;
    let (log, _guard) = EventLog::of_thread();
    inbox_runtime::migrate(&sandbox.pool).await.unwrap();
    assert!(!log.text().contains("WARN"), "{}", log.text());
}

#[tokio::test(flavor = "multi_thread")]
async fn the_guides_script_moves_claims_dead_letters_and_delayed_jobs() {
    let sandbox = Postgres::fresh(10).await;
    let inbox = |is_fixed| {
        let inbox = sandbox.inbox().source("jobs", SourceConfig::local());
        let inbox = inbox.register(charge::handler()).register(job::handler());
        inbox
            .state(IsFixed(is_fixed))
            .migrate_on_start()
            .fast_polls()
    };
    let running = inbox(false).start().await;
    sandbox.deliver(order("booked")).await;
    sandbox.deliver(order("rejected")).await;
    let mut tx = sandbox.pool.begin().await.unwrap();
    let delayed = tx.publish_bytes("jobs", order("").payload).id("delayed");
    delayed
        .local()
        .delay(Duration::from_hours(1))
        .await
        .unwrap();
    tx.commit().await.unwrap();
    running.stop().await;

    sandbox.run(moving_sql()).await;
    let due = "UPDATE messaging.inbox_outbox SET next_attempt_at = now()";
    sandbox.run(due).await;
    let tables = Tables::default().schema("messaging");
    let running = inbox(true).tables(tables.clone()).start().await;
    sandbox.deliver(order("booked")).await;
    let admin = Admin::open(sandbox.pool.clone(), &tables).await.unwrap();
    let letters = admin.as_operator("ada").dead_letters();
    let billing = Filter::new().consumer("billing");
    letters.replay_all(&billing, drop).await.unwrap();
    sandbox.until_count(3, "ledger").await;
    running.stop().await;
    let mut ledger = sandbox.ledger().await;
    ledger.sort();
    assert_eq!(ledger, ["booked", "delayed", "rejected"]);
}

mod partitioned {
    use std::time::SystemTime;

    use super::*;

    #[inbox_handler(consumer = "billing", created_at = "header:created-at")]
    async fn timed(
        order: OrderPlaced,
        tx: &mut Tx<Postgres>,
        id: MessageId,
    ) -> Result<(), HandlerError> {
        job(order, tx, id).await
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn the_guides_script_moves_the_partitions() {
        let sandbox = Postgres::fresh(10).await;
        let now = SystemTime::UNIX_EPOCH.elapsed().unwrap().as_secs();
        for schema in ["public", "messaging"] {
            let inbox = sandbox.inbox().register(timed::handler());
            let inbox = inbox.retention(Retention::default().partitioned(Partitions::Daily));
            let running = inbox.tables(Tables::default().schema(schema)).start().await;
            let message = order("m-1").header("created-at", now.to_string());
            sandbox.deliver(message).await;
            running.stop().await;
            sandbox.run(moving_sql()).await;
        }
        assert_eq!(sandbox.ledger().await, ["m-1"]);
        assert_eq!(sandbox.count("messaging.inbox_partitioned_claims").await, 1);
        let left = "pg_tables WHERE schemaname = 'public' AND tablename LIKE '%inbox%'";
        assert_eq!(sandbox.count(left).await, 0);
    }
}
