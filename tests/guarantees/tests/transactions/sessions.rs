//! Session state belongs to the application. The pool's settings survive the inbox, and a handler's leaked settings do
//! not affect claims or commits.

use std::time::Duration;

use inbox_guarantees::script::{Script, ScriptDatabase, Stage, Step, run};
use inbox_guarantees::{OrderPlaced, Sandbox, TestDatabase, bill, eventually, on_each_database};
use inbox_runtime::__internal::Handler;
use inbox_runtime::{HandlerError, MessageId, State, Tx, inbox_handler};
use sqlx::{AssertSqlSafe, Pool};

on_each_database!(
    #[inbox_handler(consumer = "billing", timeout = "20s")]
    pub(super) async fn charge(
        order: OrderPlaced,
        tx: &mut Tx<Db>,
        id: MessageId,
        State(script): State<Script>,
    ) -> Result<(), HandlerError> {
        bill!(Db, order, id, tx);
        script.play(&id, tx).await
    }

    /// Runs the script in a savepoint that it rolls back, and does more work in one that it releases.
    #[inbox_handler(consumer = "billing")]
    async fn takes_back(
        order: OrderPlaced,
        tx: &mut Tx<Db>,
        id: MessageId,
        State(script): State<Script>,
    ) -> Result<(), HandlerError> {
        let mut taken_back = tx.savepoint().await?;
        let failed = script.play(&id, &mut taken_back).await;
        taken_back.rollback().await?;
        assert!(failed.is_err());
        let mut dropped = tx.savepoint().await?;
        let _ = script.play(&id, &mut dropped).await;
        drop(dropped);
        let mut kept = tx.savepoint().await?;
        bill!(Db, order, id, kept);
        kept.release().await?;
        Ok(())
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_savepoint_that_was_rolled_back_is_absent_and_the_rest_is_stored() {
        let sandbox = Db::fresh(2).await;
        let script = Script::default().always("m-1", [
            run("INSERT INTO ledger (account, amount, msg_id) VALUES ('acc-2', 1, 'taken back')"),
            run("INSERT INTO accounts (id, balance) VALUES ('acc-1', 0)"),
        ]);
        let stage = Stage::start(&sandbox.pool, script, takes_back::handler(), |builder| {
            builder
        })
        .await;
        stage.deliver("m-1").await;
        sandbox.assert_stored_once("m-1").await;
        assert_eq!(sandbox.ledger_total().await, 1);
        assert_eq!(stage.acks("m-1"), 1);
        stage.stop().await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn an_idle_worker_returns_its_connection() {
        let sandbox = Db::fresh(2).await;
        let stage = Stage::start(
            &sandbox.pool,
            Script::default(),
            charge::handler(),
            |builder| builder,
        )
        .await;
        stage.deliver("m-1").await;
        idle(&sandbox.pool).await;
        stage.deliver("m-2").await;
        sandbox.assert_stored_once("m-2").await;
        stage.stop().await;
    }
);

/// Returns how many more connections the pool can hand out.
fn free<Db: TestDatabase>(pool: &Pool<Db>) -> usize {
    let most = usize::try_from(pool.options().get_max_connections()).unwrap();
    let open = usize::try_from(pool.size()).unwrap();
    most - open + pool.num_idle()
}

/// Waits until the worker has returned its connection.
async fn idle<Db: TestDatabase>(pool: &Pool<Db>) {
    let all = usize::try_from(pool.options().get_max_connections()).unwrap();
    eventually("the worker returns its connection", || async {
        free(pool) == all
    })
    .await;
}

/// A pool whose sessions begin with this SQL.
macro_rules! pool_with {
    ($Options:ident, $sandbox:expr, $statement:expr) => {
        $Options::new()
            .max_connections(2)
            .after_connect(|conn, _| {
                Box::pin(async move {
                    sqlx::raw_sql($statement).execute(conn).await?;
                    Ok(())
                })
            })
            .connect_with(Clone::clone(&*$sandbox.pool.connect_options()))
            .await
            .unwrap()
    };
}

/// A query, and the result that it should have.
type Look<'a> = (&'a str, &'a str);

/// Asserts that handlers see `everywhere`, and that the pool's next users see `outside` too, and can write.
async fn keeps_settings<Db, H>(
    pool: &Pool<Db>,
    handler: H,
    everywhere: &[Look<'_>],
    outside: &[Look<'_>],
) where
    Db: TestDatabase + ScriptDatabase,
    H: Handler<Db = Db>,
{
    let (queries, results): (Vec<&str>, Vec<&str>) = everywhere.iter().copied().unzip();
    let script = Script::default()
        .always("m-1", queries.iter().copied().map(run))
        .once("m-2", [Step::Fail("not yet")])
        .always("m-3", queries.iter().copied().map(run));
    let stage = Stage::start(pool, script, handler, |builder| builder).await;
    for id in ["m-1", "m-2", "m-3"] {
        stage.deliver(id).await;
    }
    for id in ["m-1", "m-3"] {
        assert_eq!(stage.script.answers(id), results, "{id}");
    }
    stage.stop().await;
    let mut all = Vec::new();
    for _ in 0..pool.options().get_max_connections() {
        all.push(Tx::for_test(pool).await.unwrap());
    }
    for mut tx in all {
        for &(query, result) in everywhere.iter().chain(outside) {
            assert_eq!(Db::ask(&mut tx, query).await.unwrap(), result, "{query}");
        }
        let write = "UPDATE accounts SET balance = balance";
        Db::ask(&mut tx, write).await.unwrap();
    }
}

/// Asserts that claims go to the inbox's table unchanged, although a handler runs `leak`.
async fn survives<Db, H>(sandbox: &Sandbox<Db>, handler: H, leak: &str)
where
    Db: TestDatabase + ScriptDatabase,
    H: Handler<Db = Db>,
{
    const IDS: [&str; 2] = ["m-1", "m-é"];
    let script = Script::default().always("m-1", [run(leak)]);
    let pool = sandbox.another_pool(2).await;
    let stage = Stage::start(&pool, script, handler, |builder| builder).await;
    for id in IDS.repeat(2) {
        stage.deliver(id).await;
        assert_eq!(stage.script.runs(id), 1, "{leak}: {id}");
    }
    stage.stop().await;
    sandbox.assert_stored_exactly(IDS.map(String::from)).await;
    let expired = "SELECT count(*) FROM inbox_processed_messages WHERE received_at < '2000-01-01'";
    assert_eq!(sandbox.number(expired).await, 0, "{leak}");
}

/// The server closes a session that is idle in its transaction for too long. SQLite has no server.
async fn dropped_by_the_server<Db, H>(sandbox: &Sandbox<Db>, pool: &Pool<Db>, handler: H)
where
    Db: TestDatabase + ScriptDatabase,
    H: Handler<Db = Db>,
{
    let script = Script::default().once(
        "m-1",
        [
            Step::Sleep(Duration::from_secs(3)),
            run("INSERT INTO ledger (account, amount, msg_id) VALUES ('acc-1', 1, 'second')"),
        ],
    );
    let stage = Stage::start(pool, script, handler, |builder| builder).await;
    stage.publish("m-1");
    stage.deliver("m-2").await;
    assert_eq!(stage.script.runs("m-1"), 2);
    // Only PostgreSQL says that the handler has exceeded a limit. Otherwise, it may be the network.
    assert_eq!(
        stage.monitor.total().failures,
        u64::from(Db::NAME == "PostgreSQL")
    );
    for id in ["m-1", "m-2"] {
        sandbox.assert_stored_once(id).await;
    }
    assert_eq!(sandbox.ledger_total().await, 2);
    stage.stop().await;
}

mod on_postgres {
    use super::postgres::charge;
    use super::*;
    use sqlx::postgres::PgPoolOptions;
    use sqlx::{Connection as _, Postgres};

    #[tokio::test]
    async fn messages_that_come_one_by_one_share_one_session() {
        let sandbox = Postgres::fresh(6).await;
        let ids: Vec<String> = (0..12).map(|number| format!("m-{number}")).collect();
        let script = ids.iter().fold(Script::default(), |script, id| {
            script.always(id, [run("SELECT pg_backend_pid()")])
        });
        let stage = Stage::start(&sandbox.pool, script, charge::handler(), |builder| {
            builder.concurrency(4)
        })
        .await;
        let mut sessions = std::collections::BTreeSet::new();
        for id in &ids {
            stage.deliver(id).await;
            let session = stage.script.answers(id)[0].clone();
            // The worker shares this thread, so it runs until it waits for work again.
            tokio::time::sleep(Duration::from_millis(50)).await;
            sessions.insert(session);
        }
        assert_eq!(sessions.len(), 1);
        stage.stop().await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn leaked_settings_do_not_redirect_a_claim() {
        for leak in [
            "SET search_path = elsewhere, public",
            "CREATE TEMP TABLE inbox_processed_messages (LIKE public.inbox_processed_messages INCLUDING ALL)",
            "SET client_encoding = 'LATIN1'",
            "SET ROLE {role}",
        ] {
            let sandbox = Postgres::fresh(2).await;
            let elsewhere = "CREATE SCHEMA elsewhere; \
                CREATE TABLE elsewhere.inbox_processed_messages (LIKE public.inbox_processed_messages INCLUDING ALL)";
            sandbox.run(elsewhere).await;
            let leak = leak.replace("{role}", &sandbox.role().await);
            survives(&sandbox, charge::handler(), &leak).await;
        }
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn session_settings_from_the_pool_are_preserved() {
        let sandbox = Postgres::fresh(2).await;
        let role = sandbox.role().await;
        let grant = format!(
            "GRANT ALL ON SCHEMA public TO {role}; GRANT ALL ON ALL TABLES IN SCHEMA public TO {role}"
        );
        sandbox.run(&grant).await;
        let set = format!(
            "SET search_path = public, elsewhere; SET application_name = 'the shop''s'; SET app.region = 'eu'; \
             SET lock_timeout = '4321ms'; SET synchronous_commit = local; SET ROLE {role}"
        );
        let options = sqlx::postgres::PgConnectOptions::clone(&sandbox.pool.connect_options());
        let pool = PgPoolOptions::new()
            .max_connections(2)
            .after_connect(move |conn, _| {
                let set = set.clone();
                Box::pin(async move {
                    sqlx::raw_sql(AssertSqlSafe(set)).execute(conn).await?;
                    Ok(())
                })
            })
            .connect_with(options)
            .await
            .unwrap();
        let everywhere = [
            ("SHOW search_path", "public, elsewhere"),
            ("SHOW application_name", "the shop's"),
            ("SHOW app.region", "eu"),
            ("SHOW lock_timeout", "4321ms"),
            ("SHOW synchronous_commit", "local"),
            ("SELECT current_user", role.as_str()),
        ];
        let outside = [("SHOW idle_in_transaction_session_timeout", "0")];
        keeps_settings(&pool, charge::handler(), &everywhere, &outside).await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_handler_cannot_make_its_commit_asynchronous() {
        let sandbox = Postgres::fresh(2).await;
        let watch = "CREATE TABLE commits (msg_id text, durability text); \
            CREATE FUNCTION watch() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN \
                INSERT INTO public.commits VALUES (NEW.msg_id, current_setting('synchronous_commit')); \
                RETURN NULL; END $$; \
            CREATE CONSTRAINT TRIGGER watch AFTER INSERT ON ledger DEFERRABLE INITIALLY DEFERRED \
                FOR EACH ROW EXECUTE FUNCTION watch()";
        sandbox.run(watch).await;
        let script = Script::default()
            .always("m-1", [run("SET synchronous_commit = off")])
            .always("m-3", [run("SET LOCAL synchronous_commit = off")]);
        let stage = Stage::start(&sandbox.pool, script, charge::handler(), |builder| builder).await;
        for id in ["m-1", "m-2", "m-3", "m-4"] {
            stage.deliver(id).await;
        }
        let commits =
            sandbox.texts("SELECT msg_id || ' ' || durability FROM commits ORDER BY msg_id");
        assert_eq!(commits.await, ["m-1 on", "m-2 on", "m-3 on", "m-4 on"]);
        stage.stop().await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn the_server_ends_the_session_of_a_disconnected_claim_holder() {
        let sandbox = Postgres::fresh(2).await;
        let script = Script::default().always(
            "m-1",
            [
                run("SHOW idle_in_transaction_session_timeout"),
                // PostgreSQL 13 has no such setting.
                run("SELECT COALESCE(current_setting('client_connection_check_interval', true), '500ms')"),
            ],
        );
        let stage = Stage::start(&sandbox.pool, script, charge::handler(), |builder| builder).await;
        stage.deliver("m-1").await;
        // The handler's 20-second timeout plus the margin.
        assert_eq!(stage.script.answers("m-1"), ["50s", "500ms"]);
        stage.stop().await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_session_that_the_server_drops_during_a_handler_is_a_retryable_failure() {
        let sandbox = Postgres::fresh(2).await;
        let pool = pool_with!(
            PgPoolOptions,
            sandbox,
            "SET idle_in_transaction_session_timeout = '300ms'"
        );
        dropped_by_the_server(&sandbox, &pool, charge::handler()).await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_released_connection_is_an_ordinary_one() {
        let sandbox = Postgres::fresh(2).await;
        let stage = Stage::start(
            &sandbox.pool,
            Script::default(),
            charge::handler(),
            |builder| builder,
        )
        .await;
        stage.deliver("m-1").await;
        idle(&sandbox.pool).await;
        let mut held = Vec::new();
        for number in 0..2 {
            let mut conn = sandbox.pool.acquire().await.unwrap();
            let mut tx = conn.begin().await.unwrap();
            let sql = format!("INSERT INTO accounts (id, balance) VALUES ('new-{number}', 0)");
            sqlx::raw_sql(AssertSqlSafe(sql))
                .execute(&mut *tx)
                .await
                .unwrap();
            tx.commit().await.unwrap();
            held.push(conn);
        }
        let new = "SELECT count(*) FROM accounts WHERE id LIKE 'new-%'";
        drop(held);
        assert_eq!(sandbox.number(new).await, 2);
        stage.stop().await;
    }
}

mod on_mysql {
    use super::mysql::charge;
    use super::*;
    use sqlx::MySql;
    use sqlx::mysql::MySqlPoolOptions;

    const IDLE_FOR_A_SECOND: &str =
        "SET /*M! idle_transaction_timeout */ /*!80000 wait_timeout */ = 1";

    #[tokio::test(flavor = "multi_thread")]
    async fn leaked_settings_do_not_redirect_a_claim() {
        for leak in [
            "USE information_schema",
            "SET ROLE NONE",
            "SET NAMES latin1",
            "SET SESSION autocommit = 0, timestamp = 1",
            "SET SESSION TRANSACTION READ ONLY",
        ] {
            survives(&MySql::fresh(2).await, charge::handler(), leak).await;
        }
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn session_settings_from_the_pool_are_preserved() {
        let sandbox = MySql::fresh(2).await;
        let pool = pool_with!(
            MySqlPoolOptions,
            sandbox,
            "SET SESSION sql_mode = 'NO_BACKSLASH_ESCAPES', time_zone = '-03:00', innodb_lock_wait_timeout = 17, \
             /*M! idle_transaction_timeout */ /*!80000 wait_timeout */ = 777; \
             SET SESSION TRANSACTION ISOLATION LEVEL READ UNCOMMITTED; SET @region = 'eu'"
        );
        let everywhere = [
            ("SELECT @@sql_mode", "NO_BACKSLASH_ESCAPES"),
            ("SELECT @@time_zone", "-03:00"),
            ("SELECT @@innodb_lock_wait_timeout", "17"),
            ("SELECT @region", "eu"),
        ];
        let outside = [
            (
                "SELECT /*M! @@tx_isolation */ /*!80000 @@transaction_isolation */",
                "READ-UNCOMMITTED",
            ),
            (
                "SELECT /*M! @@idle_transaction_timeout */ /*!80000 @@wait_timeout */",
                "777",
            ),
        ];
        keeps_settings(&pool, charge::handler(), &everywhere, &outside).await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn the_server_ends_the_session_of_a_disconnected_claim_holder() {
        let sandbox = MySql::fresh(3).await;
        let limits = "SELECT /*M! CONCAT(@@idle_transaction_timeout, ' ', CAST(@@max_statement_time AS SIGNED)) */ \
                      /*!80000 CONCAT(@@wait_timeout, ' ', @@max_execution_time DIV 1000) */";
        let script = Script::default()
            .always("m-1", [run(limits)])
            // The server's idle timeout applies to the inbox's transaction, even if the handler sets it.
            .once(
                "m-2",
                [
                    run(IDLE_FOR_A_SECOND),
                    Step::Sleep(Duration::from_secs(3)),
                    run("SELECT 1"),
                ],
            );
        let stage = Stage::start(&sandbox.pool, script, charge::handler(), |builder| builder).await;
        stage.deliver("m-1").await;
        // The handler's 20-second timeout plus the margin.
        assert_eq!(stage.script.answers("m-1"), ["50 50"]);
        stage.deliver("m-2").await;
        assert_eq!(stage.script.runs("m-2"), 2);
        sandbox.assert_stored_once("m-2").await;
        stage.stop().await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_session_that_the_server_drops_during_a_handler_is_a_retryable_failure() {
        let sandbox = MySql::fresh(4).await;
        let pool = pool_with!(MySqlPoolOptions, sandbox, IDLE_FOR_A_SECOND);
        dropped_by_the_server(&sandbox, &pool, charge::handler()).await;
    }
}

mod on_sqlite {
    use super::sqlite::charge;
    use super::*;
    use sqlx::Sqlite;
    use sqlx::sqlite::SqlitePoolOptions;

    #[tokio::test(flavor = "multi_thread")]
    async fn a_leaked_temporary_table_does_not_redirect_a_claim() {
        let leak =
            "CREATE TEMP TABLE inbox_processed_messages AS SELECT * FROM inbox_processed_messages";
        survives(&Sqlite::fresh(2).await, charge::handler(), leak).await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_handler_cannot_make_a_commit_asynchronous() {
        let sandbox = Sqlite::fresh(2).await;
        // SQLite accepts the change only outside a transaction.
        let leak = run("ROLLBACK; PRAGMA synchronous = OFF");
        let script = Script::default()
            .once("m-1", [leak, Step::Fail("not yet")])
            .always("m-2", [run("PRAGMA synchronous")]);
        let stage = Stage::start(&sandbox.pool, script, charge::handler(), |builder| builder).await;
        stage.deliver("m-1").await;
        stage.deliver("m-2").await;
        assert_eq!(stage.script.answers("m-2"), ["2"]);
        stage.stop().await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn session_settings_from_the_pool_are_preserved() {
        let sandbox = Sqlite::fresh(2).await;
        let pool = pool_with!(
            SqlitePoolOptions,
            sandbox,
            "PRAGMA synchronous = EXTRA; PRAGMA busy_timeout = 4321; CREATE TEMP TABLE region AS SELECT 'eu'"
        );
        let everywhere = [("PRAGMA synchronous", "3"), ("SELECT * FROM region", "eu")];
        let outside = [("PRAGMA busy_timeout", "4321")];
        keeps_settings(&pool, charge::handler(), &everywhere, &outside).await;
    }
}
