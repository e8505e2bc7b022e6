//! Behavior that needs special handling on some server versions. `tests/run --matrix` runs these on several.

use std::time::Duration;

use inbox_guarantees::script::{Script, Stage, run};
use inbox_guarantees::{
    OrderPlaced, TestDatabase as _, bill, eventually, mysql_pool, on_each_server_tiered, unique,
};
use inbox_runtime::config::{PurgePolicy, Retention};
use inbox_runtime::{HandlerError, MessageId, State, Tx, inbox_handler};
use sqlx::mysql::MySqlConnectOptions;
use sqlx::{AssertSqlSafe, Executor as _, MySql, Postgres};

on_each_server_tiered!(
    #[inbox_handler(consumer = "billing", timeout = "1s", max_attempts = 2)]
    pub(super) async fn charge(
        order: OrderPlaced,
        tx: &mut Tx<Db>,
        id: MessageId,
        State(script): State<Script>,
    ) -> Result<(), HandlerError> {
        bill!(Db, order, id, tx);
        script.play(&id, tx).await
    }
);

/// PostgreSQL 13 does not notice that the client of a running statement is gone.
#[tokio::test(flavor = "multi_thread")]
async fn a_statement_that_outlasts_its_handler_is_ended_and_counted_on_postgres() {
    let sandbox = Postgres::fresh(4).await;
    let script = Script::default().always("m-1", [run("SELECT pg_sleep(600)")]);
    let stage = Stage::start(
        &sandbox.pool,
        script,
        postgres::charge::handler(),
        |builder| builder,
    )
    .await;
    stage.deliver("m-1").await;
    assert_eq!(sandbox.dead_letters().await, ["attempts_exhausted"]);
    // m-2 needs the account that m-1 had locked.
    stage.deliver("m-2").await;
    sandbox.assert_stored_exactly(["m-2".to_owned()]).await;
    stage.stop().await;
}

/// MySQL has no cached password for a new account, as after a restart, and only administrators can change some
/// settings.
#[tokio::test(flavor = "multi_thread")]
async fn a_new_account_that_can_only_read_and_write_rows_is_enough_on_mysql() {
    let sandbox = MySql::fresh(2).await;
    let user = unique("u");
    let create = format!(
        "CREATE USER {user} IDENTIFIED BY 'secret'; GRANT SELECT, INSERT, UPDATE, DELETE ON * TO {user}"
    );
    sandbox.run(&create).await;
    let options = MySqlConnectOptions::clone(&sandbox.pool.connect_options());
    let pool = mysql_pool(options.username(&user).password("secret"), 4).await;
    // Without its locks, the session can be found only in the process list.
    let script =
        Script::default().once("m-1", ["DO RELEASE_ALL_LOCKS()", "DO SLEEP(600)"].map(run));
    let stage = Stage::start(&pool, script, mysql::charge::handler(), |builder| builder).await;
    stage.deliver("m-1").await;
    sandbox.assert_stored_once("m-1").await;
    stage.stop().await;
}

/// MySQL 9 cannot read `information_schema.PROCESSLIST` while such a statement runs.
#[tokio::test(flavor = "multi_thread")]
async fn a_statement_with_odd_bytes_in_another_session_holds_nothing_up_on_mysql() {
    let sandbox = MySql::fresh(6).await;
    let [started, gate] = ["started", "gate"].map(unique);
    let mut holder = sandbox.pool.acquire().await.unwrap();
    holder
        .execute(AssertSqlSafe(format!("DO GET_LOCK('{gate}', 0)")))
        .await
        .unwrap();
    let odd = format!("DO GET_LOCK('{started}', 0), GET_LOCK('{gate}', 600), LENGTH(?)");
    let odd = sqlx::query(AssertSqlSafe(odd)).bind(&b"\x85\xBE\xFF"[..]);
    let work = async {
        let is_running = format!("SELECT IS_USED_LOCK('{started}')");
        eventually("the statement runs", || async {
            sandbox.number(&is_running).await > 0
        })
        .await;
        let stage = Stage::start(
            &sandbox.pool,
            Script::default(),
            mysql::charge::handler(),
            |builder| builder,
        )
        .await;
        stage.deliver("m-1").await;
        stage.stop().await;
        holder.execute("DO RELEASE_ALL_LOCKS()").await.unwrap();
    };
    tokio::join!(odd.execute(&sandbox.pool), work).0.unwrap();
    sandbox.assert_stored_once("m-1").await;
}

/// A table scan would block on the open claim. Both servers prefer a scan if most rows match, and MySQL also does for a
/// full batch of keys.
#[tokio::test(flavor = "multi_thread")]
async fn an_in_flight_claim_does_not_block_the_purge_on_mysql() {
    for expired in [6_000, 30] {
        let sandbox = MySql::fresh(6).await;
        let insert =
            "INSERT INTO inbox_processed_messages (message_id, consumer_name, received_at) VALUES";
        let long_ago = MySql::in_seconds(-3_000_000);
        let rows: Vec<_> = (0..expired)
            .map(|n| format!("('old-{n}', 'billing', {long_ago})"))
            .collect();
        sandbox.run(&format!("{insert} {}", rows.join(","))).await;
        let mut in_work = sandbox.pool.begin().await.unwrap();
        let claim = format!("{insert} ('old-1 has a neighbor', 'billing', DEFAULT)");
        in_work.execute(AssertSqlSafe(claim)).await.unwrap();
        let purge = PurgePolicy::default().interval(Duration::from_secs(1));
        let stage = Stage::start(
            &sandbox.pool,
            Script::default(),
            mysql::charge::handler(),
            |builder| builder.retention(Retention::default().purge(purge)),
        )
        .await;
        eventually("all that expired is purged", || async {
            sandbox.claims_total().await == 0
        })
        .await;
        stage.stop().await;
    }
}
