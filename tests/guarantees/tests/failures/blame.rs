//! Connection, server and schema faults cost no attempt, and stuck messages raise an alert.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::SeqCst};
use std::time::Duration;

use inbox_core::__internal::ErrorClass::{self, Connection, Other, Outage, Schema, Statement};
use inbox_guarantees::alerts::AlertsExt as _;
use inbox_guarantees::proxy::{AtCommit, Proxied as _};
use inbox_guarantees::script::{Script, ScriptDatabase, Stage, Step, run};
use inbox_guarantees::{
    EventLog, OrderPlaced, TestDatabase, all_acked, bill, eventually, on_each_database_tiered,
    order,
};
use inbox_runtime::config::RetryPolicy;
use inbox_runtime::monitor::AlertKind;
use inbox_runtime::{Envelope, HandlerError, MessageId, State, Tx, inbox_handler};
use sqlx::pool::PoolOptions;
use sqlx::{MySql, Postgres, Row as _, Sqlite};

/// Provokes each error on the real engine.
async fn assert_classes<Db: TestDatabase + ScriptDatabase>(
    tables: &str,
    own: &[(&str, ErrorClass)],
) {
    let everywhere = [
        ("SELECT * FROM nowhere", Schema),
        ("SELECT nothing_like_it FROM accounts", Schema),
        ("INSERT INTO accounts (id, note) VALUES ('a', 'b')", Schema),
        ("SELECT id FROM accounts a, accounts b", Schema),
        ("INSERT INTO accounts VALUES ('acc-1', 0)", Statement),
        ("INSERT INTO accounts VALUES ('acc-3', NULL)", Statement),
        ("INSERT INTO positive VALUES (-1)", Statement),
        ("SELEKT", Other),
    ];
    // With a second connection, a statement could run before the previous transaction has rolled back.
    let sandbox = Db::fresh(1).await;
    let positive = "CREATE TABLE positive (n INTEGER CHECK (n > 0))";
    sandbox.run(&format!("{tables} {positive}")).await;
    for (sql, class) in everywhere.iter().chain(own) {
        let mut tx = Tx::for_test(&sandbox.pool).await.unwrap();
        let error = Db::ask(&mut tx, sql).await.expect_err(sql);
        assert_eq!(Db::classify(&error), *class, "{sql}: {error}");
    }
}

#[tokio::test]
async fn a_failure_does_not_include_a_postgres_source_line() {
    let sandbox = Postgres::fresh(1).await;
    let failed = sqlx::raw_sql("TABLE nowhere").execute(&sandbox.pool).await;
    let text = inbox_runtime::testing::storage::FailureText::of_error(&failed.unwrap_err());
    assert!(text.as_str().ends_with("does not exist"), "{text:?}");
}

#[tokio::test]
async fn errors_are_classified_by_cause_on_postgres() {
    let tables = "CREATE SEQUENCE two MAXVALUE 2; CREATE TABLE parted (n int) PARTITION BY RANGE (n); \
        CREATE TABLE guarded (n int); ALTER TABLE guarded ENABLE ROW LEVEL SECURITY, FORCE ROW LEVEL SECURITY;";
    let own = [
        (
            "REVOKE ALL ON ledger FROM CURRENT_USER; TABLE ledger",
            Schema,
        ),
        ("INSERT INTO guarded VALUES (1)", Statement),
        (
            "PREPARE p AS TABLE ledger; ALTER TABLE ledger ADD n int; EXECUTE p",
            Schema,
        ),
        ("SELECT count(*) FROM ledger FOR UPDATE", Statement),
        ("UPDATE accounts SET balance = now()", Schema),
        ("SELECT no_function()", Schema),
        ("EXECUTE forgotten", Connection),
        ("SELECT nextval('two') FROM generate_series(1, 3)", Outage),
        (
            "SELECT pg_cancel_backend(pg_backend_pid()), pg_sleep(20)",
            Outage,
        ),
        ("DO $$ BEGIN RAISE io_error; END $$", Outage),
        ("INSERT INTO parted VALUES (1)", Other),
        ("DO $$ BEGIN RAISE 'not yet'; END $$", Other),
    ];
    assert_classes::<Postgres>(tables, &own).await;
}

#[tokio::test]
async fn errors_are_classified_by_cause_on_mysql() {
    let own = [
        ("INSERT INTO accounts VALUES ('acc-3')", Schema),
        ("INSERT INTO accounts (id) VALUES ('acc-3')", Schema),
        ("SELECT no_function()", Schema),
        ("EXECUTE forgotten", Connection),
        ("KILL QUERY CONNECTION_ID()", Outage),
        ("SIGNAL SQLSTATE 'HY000' SET MYSQL_ERRNO = 1290", Outage),
        ("UPDATE accounts SET balance = 'much'", Statement),
        ("SIGNAL SQLSTATE '45000'", Other),
    ];
    assert_classes::<MySql>("", &own).await;
}

#[tokio::test]
async fn errors_are_classified_by_cause_on_sqlite() {
    let own = [
        ("INSERT INTO accounts VALUES ('acc-3')", Schema),
        ("SELECT json('{')", Other),
        (
            "PRAGMA max_page_count = 1; INSERT INTO positive VALUES (zeroblob(100000))",
            Outage,
        ),
    ];
    assert_classes::<Sqlite>("", &own).await;
}

on_each_database_tiered!(
    #[tokio::test(flavor = "multi_thread")]
    async fn a_persistent_fault_for_one_message_is_reported_and_retried_with_backoff() {
        let sandbox = Db::fresh(4).await;
        let sql = format!(
            r#"INSERT INTO inbox_messages (consumer_name, message_id, source, headers, payload, stored_at)
               VALUES ('billing', 'm-1', 'orders', '{}', '{{"account":"acc-1","amount":1}}', {})"#,
            order("m-1").to_document(),
            Db::in_seconds(-3600),
        );
        sandbox.run(&sql).await;
        let script = Script::default().always("m-1", [run("SELECT * FROM nowhere")]);
        let stage = Stage::start(&sandbox.pool, script, charge::handler(), |builder| {
            builder.circuit_breaker(
                inbox_runtime::config::CircuitBreaker::default().failure_threshold(1),
            )
        })
        .await;
        let late = format!(
            "SELECT count(*) FROM inbox_messages WHERE status = 'pending' AND next_attempt_at > {}",
            Db::in_seconds(15)
        );
        eventually("a long delay", || async {
            sandbox.number(&late).await == 1
        })
        .await;
        let health = stage.monitor.health();
        assert!(
            health.alerts.has(AlertKind::SchemaMismatch)
                && !health.alerts.has(AlertKind::BreakerOpen),
            "{health:?}"
        );
        stage.stop().await;
    }

    /// Allows one attempt, so any counted failure becomes a dead letter.
    #[inbox_handler(consumer = "billing", max_attempts = 1)]
    pub(super) async fn charge(
        order: OrderPlaced,
        tx: &mut Tx<Db>,
        id: MessageId,
        State(script): State<Script>,
    ) -> Result<(), HandlerError> {
        script.play(&id, tx).await?;
        let account = sqlx::query("SELECT * FROM accounts WHERE id = 'acc-1'")
            .fetch_one(&mut *tx)
            .await;
        let account = match id.as_str() {
            "unwraps" => account.unwrap(),
            "hides" => account.map_err(|_| "no account")?,
            "rejects" => account.map_err(HandlerError::reject)?,
            _ => account?,
        };
        account.try_get::<i64, _>("balance")?;
        bill!(Db, order, id, tx);
        Ok(())
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_schema_change_costs_no_attempt_however_the_handler_wraps_the_error() {
        let sandbox = Db::fresh(2).await;
        let pool = sandbox.another_pool(2).await;
        let stage = Stage::start(&pool, Script::default(), charge::handler(), |builder| {
            builder
        })
        .await;
        stage.deliver("m-0").await;
        for id in ["returns", "unwraps", "hides", "rejects"] {
            sandbox
                .run(&format!(
                    "ALTER TABLE accounts ADD COLUMN note_{id} TEXT /*! FIRST */"
                ))
                .await;
            stage.deliver(id).await;
            assert_eq!(sandbox.dead_letter_texts().await, [""; 0]);
            sandbox.assert_stored_once(id).await;
            assert!(
                stage.script.runs(id) <= 2,
                "one failed run for each connection"
            );
        }
        stage.stop().await;
    }
);

/// Short messages succeed between the cuts, but that does not prove that the long one is at fault.
#[tokio::test(flavor = "multi_thread")]
async fn a_network_that_flaps_costs_no_attempt_on_postgres() {
    let sandbox = Postgres::fresh(2).await;
    let (proxy, options) = Postgres::proxy_to(&sandbox).await;
    let (pool, proxy) = (
        PoolOptions::new().connect_lazy_with(options),
        Arc::new(proxy),
    );
    let cuts = AtomicUsize::new(0);
    let script = Script::default().always("long", [Step::Sleep(Duration::from_millis(100))]);
    let stage = Stage::start(&pool, script, postgres::charge::handler(), |builder| {
        builder.on_fail_point(move |step, id| {
            let is_running = step == inbox_runtime::testing::FailPoint::AfterClaim && id == "long";
            if is_running && cuts.fetch_add(1, SeqCst) < 4 {
                proxy.cut();
            }
        })
    })
    .await;
    stage.publish("long");
    stage.deliver("short").await;
    // The long message is parked after it loses its fourth connection.
    sandbox.until_count(2, "ledger").await;
    assert_eq!(sandbox.dead_letter_texts().await, [""; 0]);
    sandbox
        .assert_stored_exactly(["long", "short"].map(String::from))
        .await;
    assert!(stage.monitor.total().infrastructure >= 3);
    stage.stop().await;
}

#[inbox_handler(consumer = "billing", max_attempts = 3)]
async fn charge_thrice(
    order: OrderPlaced,
    tx: &mut Tx<MySql>,
    id: MessageId,
    script: State<Script>,
) -> Result<(), HandlerError> {
    mysql::charge(order, tx, id, script).await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_start_recorded_without_a_response_does_not_count_as_a_crash_on_mysql() {
    let sandbox = MySql::fresh(2).await;
    let (proxy, options) = MySql::proxy_to(&sandbox).await;
    let pool = PoolOptions::new().connect_lazy_with(options);
    let fails = vec![Step::Fail("not yet")];
    let script = Script::default().first("m-1", [fails.clone(), fails, Vec::new()]);
    // The first process stops while the message waits for its second attempt.
    let hour = Duration::from_hours(1);
    let retry = RetryPolicy::default()
        .first_delay(hour)
        .max_delay(hour)
        .max_delay_in_memory(hour);
    let first = Stage::start(&pool, script.clone(), charge_thrice::handler(), |builder| {
        builder.retry(retry)
    })
    .await;
    first.publish("m-1");
    first.until_failed_tries(1).await;
    first.stop().await;

    let stage = Stage::start(&pool, script, charge_thrice::handler(), |builder| builder).await;
    stage.deliver("m-0").await;
    // The next commit records the start of the redelivery.
    proxy.at_commits(&[AtCommit::CutAfter]);
    stage.redeliver("m-1").await;
    assert_eq!(proxy.struck(), 1);
    assert_eq!(stage.script.runs("m-1"), 3);
    assert_eq!(sandbox.dead_letter_texts().await, [""; 0]);
    sandbox.assert_stored_once("m-1").await;
    stage.stop().await;
}

#[tokio::test]
async fn a_database_that_an_administrator_has_frozen_is_not_written_to_on_postgres() {
    let (log, _guard) = EventLog::of_thread();
    let sandbox = Postgres::fresh(2).await;
    let (proxy, options) = Postgres::proxy_to(&sandbox).await;
    let pool = PoolOptions::new().connect_lazy_with(options.clone());
    let stage = Stage::start(
        &pool,
        Script::default(),
        postgres::charge::handler(),
        |builder| builder,
    )
    .await;
    pool.set_connect_options(
        options
            .clone()
            .options([("default_transaction_read_only", "on")]),
    );
    eventually("the old connections are gone", || async {
        proxy.cut();
        tokio::time::sleep(Duration::from_millis(300)).await;
        log.text().contains("read-only transaction")
    })
    .await;
    stage.publish("m-1");
    eventually("it was tried", || async {
        log.text().contains("the database is read-only") || stage.acks("m-1") > 0
    })
    .await;
    assert_eq!(sandbox.ledger_total().await, 0);
    pool.set_connect_options(options);
    all_acked(&stage.broker).await;
    sandbox.assert_stored_once("m-1").await;
    stage.stop().await;
}

/// Measures the lifetime in messages. Each takes at least 50 ms, so about ten fit into 500 ms.
#[tokio::test(flavor = "multi_thread")]
async fn a_busy_worker_keeps_no_connection_beyond_its_lifetime_on_postgres() {
    let sandbox = Postgres::fresh(2).await;
    let pool = PoolOptions::new()
        .max_connections(2)
        .max_lifetime(Duration::from_millis(500));
    let pool = pool.connect_lazy(&sandbox.url).unwrap();
    let ids: Vec<_> = (0..40).map(|n| format!("m-{n}")).collect();
    let asks = [run("SELECT pg_backend_pid(), pg_sleep(0.05)")];
    let script = ids.iter().fold(Script::default(), |script, id| {
        script.always(id, asks.clone())
    });
    let stage = Stage::start(
        &pool,
        script,
        postgres::charge::handler().messages_per_transaction(1),
        |builder| builder,
    )
    .await;
    ids.iter().for_each(|id| stage.publish(id));
    all_acked(&stage.broker).await;
    let mut backends: Vec<_> = ids.iter().flat_map(|id| stage.script.answers(id)).collect();
    backends.sort();
    let most = backends.chunk_by(String::eq).map(<[_]>::len).max().unwrap();
    assert!(most <= 16, "{most} messages on one connection");
    sandbox.assert_stored_exactly(ids).await;
    stage.stop().await;
}

#[tokio::test]
async fn a_dead_letter_that_cannot_be_stored_and_a_collision_are_errors_and_counted_on_sqlite() {
    let (log, _guard) = EventLog::of_thread();
    let sandbox = Sqlite::fresh(4).await;
    let stage = Stage::start(
        &sandbox.pool,
        Script::default(),
        sqlite::charge::handler(),
        |builder| builder,
    )
    .await;
    let refuse = "CREATE TRIGGER refuse BEFORE INSERT ON inbox_dead_letters BEGIN SELECT RAISE(ABORT, 'not now'); END";
    sandbox.run(refuse).await;
    stage.broker.publish("orders", Envelope::new("{").id("bad"));
    eventually("it is counted", || async {
        stage.monitor.total().not_stored > 0
    })
    .await;
    assert!(stage.monitor.health().alerts.text().contains("not now"));
    assert_eq!(stage.acks("bad"), 0);
    sandbox.run("DROP TRIGGER refuse").await;
    stage.deliver("m-1").await;
    stage.broker.publish("orders", order("m-1"));
    stage
        .broker
        .publish("orders", Envelope::new("{}").id("m-1"));
    all_acked(&stage.broker).await;
    assert_eq!(stage.monitor.total().collisions, 1);
    assert_eq!(sandbox.dead_letters().await, ["undecodable", "collision"]);
    for words in ["storing the dead letter failed", "different payload"] {
        let is_it = |line: &str| line.contains("ERROR") && line.contains(words);
        assert!(log.text().lines().any(is_it), "{words}");
    }
    stage.stop().await;
}
