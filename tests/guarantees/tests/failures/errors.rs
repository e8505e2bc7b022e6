//! Error classification. Only a handler's own failures cost an attempt, conflicts are retried up to a limit, and
//! database faults neither lose a message nor cost an attempt.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use inbox_guarantees::alerts::AlertsExt as _;
use inbox_guarantees::dispatch::{assert_runs, runs};
use inbox_guarantees::script::{Script, ScriptDatabase, Stage, Step, run, swallow};
use inbox_guarantees::{
    BuilderExt as _, OrderPlaced, Sandbox, TestDatabase, all_acked, bill, eventually,
    on_each_database_tiered, order, wait_for,
};
use inbox_runtime::__internal::Handler;
use inbox_runtime::adapter::Disposition;
use inbox_runtime::config::RetryPolicy;
use inbox_runtime::testing::{FailPoint, TimeLimit};
use inbox_runtime::{HandlerError, InboxBuilder, MessageId, State, Tx, inbox_handler};

on_each_database_tiered!(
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

    #[inbox_handler(consumer = "billing", max_attempts = 5, retry(first_delay = "200ms"))]
    async fn charge_with_delays(
        order: OrderPlaced,
        tx: &mut Tx<Db>,
        id: MessageId,
        State(script): State<Script>,
    ) -> Result<(), HandlerError> {
        bill!(Db, order, id, tx);
        script.play(&id, tx).await
    }

    /// Creates a database and starts a worker on it.
    pub(super) async fn stage(script: Script) -> (Sandbox<Db>, Stage) {
        let sandbox = Db::fresh(4).await;
        let stage = Stage::start(&sandbox.pool, script, charge::handler(), |builder| builder).await;
        (sandbox, stage)
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_handler_panic_counts_as_an_attempt_and_the_worker_continues() {
        let (sandbox, stage) = stage(Script::default().once("m-1", [Step::Panic("boom")])).await;
        stage.publish("m-1");
        stage.deliver("m-2").await;
        for id in ["m-1", "m-2"] {
            sandbox.assert_stored_once(id).await;
        }
        assert_eq!(stage.script.runs("m-1"), 2);
        assert_eq!(sandbox.dead_letters().await, [""; 0]);
        assert_eq!(
            sandbox.attempts("m-1").await,
            0,
            "success forgets the failures"
        );
        stage.stop().await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_failing_message_waits_for_its_retry_delay_without_blocking_others() {
        let sandbox = Db::fresh(4).await;
        let script = Script::default().always("m-1", [Step::Fail("always")]);
        // The builder's delays are much shorter than the handler's.
        let stage = Stage::start(
            &sandbox.pool,
            script,
            charge_with_delays::handler(),
            |builder| builder.retry(RetryPolicy::default().first_delay(Duration::from_millis(1))),
        )
        .await;
        let good: Vec<String> = (0..20).map(|n| format!("good-{n}")).collect();
        stage.publish("m-1");
        for id in &good {
            stage.publish(id);
        }
        eventually("the good ones are acked", || async {
            good.iter().all(|id| stage.acks(id) == 1)
        })
        .await;
        let runs_before = stage.script.runs("m-1");
        stage.until_finished(&sandbox).await;
        assert!(
            runs_before < *runs(5).end(),
            "the good ones waited for the retries"
        );
        for id in &good {
            sandbox.assert_stored_once(id).await;
        }
        let starts = stage.script.starts("m-1");
        assert_runs(starts.len(), 5, "max_attempts is 5");
        // Each wait is at least the handler's first delay. There is no delay until the message runs alone.
        let alone = &starts[starts.len() - 5..];
        for (n, pair) in alone.windows(2).enumerate() {
            let gap = pair[1] - pair[0];
            assert!(
                gap >= Duration::from_millis(200),
                "wait {n} is too short: {gap:?}"
            );
        }
        assert_eq!(sandbox.dead_letters().await, ["attempts_exhausted"]);
        assert_eq!(stage.acks("m-1"), 1);
        assert_eq!(
            sandbox.ledger_rows("m-1").await + sandbox.claims("m-1").await,
            0
        );
        stage.stop().await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_missing_claim_table_costs_no_attempt_and_processing_resumes_once_it_exists() {
        let (sandbox, stage) = stage(Script::default()).await;
        stage.deliver("m-0").await;
        sandbox
            .run("ALTER TABLE inbox_processed_messages RENAME TO gone")
            .await;
        stage.publish("m-1");
        stage.until_failed_tries(2).await;
        let is_unacked = stage.acks("m-1") == 0;
        sandbox
            .run("ALTER TABLE gone RENAME TO inbox_processed_messages")
            .await;
        all_acked(&stage.broker).await;
        assert!(is_unacked, "acked without a claim");
        assert_eq!(
            stage.script.runs("m-1"),
            1,
            "the handler ran without a claim"
        );
        assert_eq!(sandbox.attempts("m-1").await, 0);
        sandbox.assert_stored_once("m-1").await;
        assert_eq!(sandbox.dead_letters().await, [""; 0]);
        stage.stop().await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_copy_claimed_elsewhere_costs_no_attempt_and_is_settled_when_the_claim_ends() {
        for committed in [false, true] {
            let sandbox = Db::fresh(4).await;
            let stage = Stage::start(
                &sandbox.pool,
                Script::default(),
                charge::handler(),
                |builder| builder.claim_timeout(Duration::from_millis(200)),
            )
            .await;
            let mut elsewhere = sandbox.pool.begin().await.unwrap();
            let claim = "INSERT INTO inbox_processed_messages (message_id, consumer_name) VALUES ('m-1', 'billing')";
            sqlx::query::<Db>(claim)
                .execute(&mut *elsewhere)
                .await
                .unwrap();
            stage.publish("m-1");
            stage.until_failed_tries(2).await;
            let (acks, runs) = (stage.acks("m-1"), stage.script.runs("m-1"));
            if committed {
                elsewhere.commit().await.unwrap();
            } else {
                elsewhere.rollback().await.unwrap();
            }
            all_acked(&stage.broker).await;
            assert_eq!((acks, runs), (0, 0), "while the copy is open elsewhere");
            assert_eq!(sandbox.attempts("m-1").await, 0);
            assert_eq!(stage.acks("m-1"), 1);
            assert_eq!(sandbox.claims("m-1").await, 1);
            let expected = if committed { 0 } else { 1 };
            assert_eq!(sandbox.ledger_rows("m-1").await, expected);
            assert_eq!(stage.script.runs("m-1"), usize::from(!committed));
            assert_eq!(sandbox.dead_letters().await, [""; 0]);
            stage.stop().await;
        }
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_handler_that_times_out_leaves_nothing_and_frees_its_locks() {
        for step in [
            Step::Sleep(Duration::from_mins(10)),
            swallow(<Db as Long>::STATEMENT),
        ] {
            let sandbox = Db::fresh(4).await;
            let retry = RetryPolicy::default()
                .first_delay(Duration::from_secs(3))
                .max_delay_in_memory(Duration::from_mins(1));
            let script = Script::default().once("m-1", [step]);
            let may_retry = Arc::new(AtomicBool::new(false));
            let stage = Stage::start(
                &sandbox.pool,
                script.clone(),
                charge::handler(),
                |builder| {
                    let may_retry = Arc::clone(&may_retry);
                    builder.retry(retry).on_fail_point(move |point, id| {
                        if point == FailPoint::BeforeClaim && script.runs(id) == 1 {
                            wait_for(&may_retry);
                        }
                    })
                },
            )
            .await;
            stage.publish("m-1");
            stage.until_failed_tries(1).await;
            assert_eq!(stage.acks("m-1"), 0);
            let update = "UPDATE accounts SET balance = balance WHERE id = 'acc-1'";
            TimeLimit::new(Duration::from_mins(1))
                .wait_for(sandbox.run(update))
                .await
                .expect("the account stayed locked");
            assert_eq!(
                sandbox.ledger_total().await + sandbox.claims_total().await,
                0
            );
            assert_eq!(sandbox.attempts("m-1").await, 1);
            may_retry.store(true, Ordering::SeqCst);
            all_acked(&stage.broker).await;
            sandbox.assert_stored_once("m-1").await;
            assert_eq!(stage.script.runs("m-1"), 2);
            stage.stop().await;
        }
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn many_consecutive_failures_suspend_dead_lettering_until_a_message_succeeds() {
        let mut script = Script::default();
        let ids: Vec<String> = (0..8).map(|n| format!("bad-{n}")).collect();
        for id in &ids {
            script = script.always(id, [Step::Fail("the dependency is down")]);
        }
        let sandbox = Db::fresh(4).await;
        let retry = RetryPolicy::default()
            .first_delay(Duration::from_millis(10))
            .max_delay(Duration::from_millis(100));
        let stage = Stage::start(&sandbox.pool, script, charge::handler(), |builder| {
            builder.retry(retry).circuit_breaker(
                inbox_runtime::config::CircuitBreaker::default().failure_threshold(5),
            )
        })
        .await;
        for id in &ids {
            stage.publish(id);
        }
        eventually("five dead letters and three probes", || async {
            sandbox.dead_letters().await.len() == 5
                && ids
                    .iter()
                    .filter(|id| stage.script.runs(id) > *runs(3).end())
                    .count()
                    == 3
        })
        .await;
        assert_eq!(sandbox.dead_letters().await.len(), 5);
        // A success closes the circuit breaker.
        stage.deliver("good").await;
        eventually("the parked probes are dead letters", || async {
            sandbox.dead_letters().await.len() == 8
        })
        .await;
        assert_eq!(sandbox.ledger_total().await, 1);
        stage.stop().await;
    }
);

/// The endless statement blocks the fence, so the COMMIT is never in doubt.
async fn abandoned<H: Handler>(handler: H, never_ends: &str)
where
    H::Db: TestDatabase + ScriptDatabase,
{
    let sandbox = H::Db::fresh(4).await;
    let script = Script::default().always("m-1", [Step::Abandon(never_ends.to_owned())]);
    let stage = Stage::start(&sandbox.pool, script, handler, |builder| {
        builder.commit_timeout(Duration::from_millis(500))
    })
    .await;
    stage.deliver("m-1").await;
    stage.deliver("m-2").await;
    assert_eq!(stage.monitor.total().parked, 1);
    let text = stage.monitor.health().alerts.text();
    assert!(text.contains("the handler abandoned"), "{text}");
    assert_eq!(sandbox.ledger_rows("m-1").await, 0);
    sandbox.assert_stored_once("m-2").await;
    stage.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_statement_abandoned_by_its_handler_parks_the_message_with_an_alert_on_postgres() {
    abandoned(postgres::charge::handler(), "SELECT pg_sleep(60)").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_statement_abandoned_by_its_handler_parks_the_message_with_an_alert_on_mysql() {
    abandoned(mysql::charge::handler(), "SELECT SLEEP(60)").await;
}

/// MariaDB has no deferred constraints.
mod deferred_constraints {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn a_commit_rejected_by_a_deferred_constraint_is_counted_and_dead_lettered_on_postgres() {
        refused(postgres::charge::handler()).await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_commit_rejected_by_a_deferred_constraint_is_counted_and_dead_lettered_on_sqlite() {
        refused(sqlite::charge::handler()).await;
    }

    async fn refused<Db: TestDatabase, H: Handler<Db = Db>>(handler: H) {
        let sandbox = Db::fresh(4).await;
        let table = "CREATE TABLE refunds (ledger_id BIGINT NOT NULL REFERENCES accounts_of_refunds (id) \
                     DEFERRABLE INITIALLY DEFERRED)";
        sandbox
            .run("CREATE TABLE accounts_of_refunds (id BIGINT PRIMARY KEY)")
            .await;
        sandbox.run(table).await;
        let insert = run("INSERT INTO refunds (ledger_id) VALUES (7)");
        let script = Script::default().always("m-1", [insert]);
        let stage = Stage::start(&sandbox.pool, script, handler, |builder| builder).await;
        stage.publish("m-1");
        stage.deliver("m-2").await;
        assert_runs(stage.script.runs("m-1"), 2, "max_attempts is 2");
        assert_eq!(sandbox.dead_letters().await, ["attempts_exhausted"]);
        assert!(sandbox.dead_letter_texts().await[0].contains("COMMIT was refused"));
        assert_eq!(
            sandbox.ledger_rows("m-1").await + sandbox.claims("m-1").await,
            0
        );
        assert_eq!(stage.acks("m-1"), 1);
        sandbox.assert_stored_once("m-2").await;
        stage.stop().await;
    }
}

/// SQLite has no users or privileges.
mod privileges {
    use super::*;
    use inbox_guarantees::unique;
    use sqlx::mysql::MySqlConnectOptions;
    use sqlx::{MySql, Pool, Postgres};

    trait Users: TestDatabase {
        /// Creates a user with all privileges, granted per table. Returns a pool for that user, and its name.
        fn pool_of_user(
            sandbox: &Sandbox<Self>,
        ) -> impl Future<Output = (Pool<Self>, String)> + Send;
    }

    impl Users for Postgres {
        async fn pool_of_user(sandbox: &Sandbox<Self>) -> (Pool<Self>, String) {
            (sandbox.pool.clone(), "CURRENT_USER".to_owned())
        }
    }

    impl Users for MySql {
        async fn pool_of_user(sandbox: &Sandbox<Self>) -> (Pool<Self>, String) {
            let name = unique("u");
            let user = format!("{name}@'%'");
            let database = "SELECT DATABASE()";
            let database = sandbox.texts(database).await.remove(0);
            let mut sql = format!(
                "CREATE USER {user} IDENTIFIED BY 'u'; GRANT CREATE TEMPORARY TABLES ON {database}.* TO {user}"
            );
            for table in sandbox.texts("SHOW TABLES").await {
                sql.push_str(&format!("; GRANT ALL ON {table} TO {user}"));
            }
            sandbox.run(&sql).await;
            let options = MySqlConnectOptions::clone(&sandbox.pool.connect_options());
            let options = options.username(&name).password("u");
            (inbox_guarantees::mysql_pool(options, 4).await, user)
        }
    }

    async fn are_missed<Db: Users + ScriptDatabase, H: Handler<Db = Db>>(handler: fn() -> H) {
        for right in [
            "INSERT ON inbox_processed_messages",
            "SELECT ON inbox_dead_letters",
            // Needed only after a counted failure.
            "DELETE ON inbox_attempts",
        ] {
            let sandbox = Db::fresh(4).await;
            let (pool, user) = Db::pool_of_user(&sandbox).await;
            let script = Script::default().once("m-1", [Step::Fail("once")]);
            let stage = Stage::start(&pool, script, handler(), |builder| builder).await;
            let behind_a_failure = right.starts_with("DELETE");
            if !behind_a_failure {
                stage.deliver("m-0").await;
            }
            sandbox.run(&format!("REVOKE {right} FROM {user}")).await;
            // Only a redelivery reads the dead letters.
            stage.broker.publish_redelivered("orders", order("m-1"));
            stage.until_failed_tries(3).await;
            let acked = stage.acks("m-1");
            let counted = "SELECT sum(attempts) FROM inbox_attempts";
            let counted = sandbox.number(counted).await;
            sandbox.run(&format!("GRANT {right} TO {user}")).await;
            all_acked(&stage.broker).await;
            assert_eq!(acked, 0, "{right}");
            assert_eq!(
                counted,
                i64::from(behind_a_failure),
                "{right}: only the handler's own failure"
            );
            sandbox.assert_stored_once("m-1").await;
            assert_eq!(sandbox.dead_letters().await, [""; 0], "{right}");
            stage.stop().await;
        }
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn missing_privileges_cost_no_attempt_and_processing_resumes_once_granted_on_postgres() {
        are_missed(postgres::charge::handler).await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn missing_privileges_cost_no_attempt_and_processing_resumes_once_granted_on_mysql() {
        are_missed(mysql::charge::handler).await;
    }
}

/// A statement that runs much longer than the handler's timeout.
trait Long {
    const STATEMENT: &'static str;
}

impl Long for sqlx::Postgres {
    const STATEMENT: &'static str = "SELECT pg_sleep(600)";
}

impl Long for sqlx::MySql {
    // SLEEP would notice that its client is gone, and stop.
    const STATEMENT: &'static str = "SELECT BENCHMARK(1000000000000, SHA2('a', 256))";
}

impl Long for sqlx::Sqlite {
    const STATEMENT: &'static str = "WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n LIMIT 1000000000) \
         SELECT count(*) FROM n";
}

/// Tests a message that hits a conflict on every run.
async fn conflicts_in_every_run<Db: TestDatabase + ScriptDatabase>(
    sandbox: Sandbox<Db>,
    handler: impl Handler<Db = Db>,
    script: Script,
    configure: impl FnOnce(InboxBuilder<Db>) -> InboxBuilder<Db>,
) {
    let retry = RetryPolicy::default()
        .first_delay(Duration::from_secs(2))
        .max_conflict_runs(5);
    let stage = Stage::start(&sandbox.pool, script, handler, |builder| {
        configure(builder).retry(retry)
    })
    .await;
    stage.publish("m-1");
    stage.publish("m-2");
    eventually("m-2 is acked", || async { stage.acks("m-2") == 1 }).await;
    let runs_before = stage.script.runs("m-1");
    eventually("the bound is reached", || async {
        !stage.verdicts("m-1").is_empty()
    })
    .await;
    assert!(
        runs_before < *runs(5).end(),
        "m-2 waited for the retries of m-1"
    );
    assert_eq!(stage.verdicts("m-1"), [Disposition::Ack]);
    assert_eq!(
        sandbox.texts("SELECT message_id FROM inbox_messages").await,
        ["m-1"]
    );
    let starts = stage.script.starts("m-1");
    assert_runs(starts.len(), 5, "max_conflict_runs is 5");
    // The waits are at least 10, 20, 40 and 80 ms. There is no delay until the message runs alone.
    let alone = &starts[starts.len() - 5..];
    for (n, pair) in alone.windows(2).enumerate() {
        assert!(
            pair[1] - pair[0] >= Duration::from_millis(10 << n),
            "wait {n} is too short"
        );
    }
    eventually("the parked message runs again", || async {
        stage.script.runs("m-1") > starts.len()
    })
    .await;
    let parked_for = stage.script.starts("m-1")[starts.len()] - alone[4];
    assert!(parked_for > Duration::from_secs(1), "{parked_for:?}");
    assert_eq!(sandbox.attempts("m-1").await, 0);
    assert_eq!(sandbox.ledger_rows("m-1").await, 0);
    stage.stop().await;
}

mod on_postgres {
    use super::postgres::{charge, stage};
    use super::*;
    use sqlx::Postgres;

    fn raise(code: &str) -> String {
        format!("DO $$ BEGIN RAISE EXCEPTION USING ERRCODE = '{code}'; END $$")
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_conflict_is_tried_again_within_the_first_attempt() {
        let mut script = Script::default();
        let codes = ["40001", "40P01", "55P03"];
        for code in codes {
            script = script
                .once(code, [run(raise(code))])
                // The same error, wrapped in a type without a `source()`.
                .once(&format!("hidden {code}"), [Step::RunHidden(raise(code))]);
        }
        let (sandbox, stage) = stage(script).await;
        for id in codes
            .iter()
            .flat_map(|code| [(*code).to_owned(), format!("hidden {code}")])
        {
            stage.deliver(&id).await;
            assert_eq!(stage.script.runs(&id), 2, "{id}");
            // The message was not nacked, and no attempt was counted.
            assert_eq!(stage.verdicts(&id), [Disposition::Ack], "{id}");
            sandbox.assert_stored_once(&id).await;
        }
        let ever = "SELECT n_tup_ins FROM pg_stat_user_tables WHERE relname = 'inbox_attempts'";
        assert_eq!(sandbox.number(ever).await, 0);
        stage.stop().await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_persistent_conflict_is_parked_after_the_retry_limit_without_blocking_others() {
        let script = Script::default().always("m-1", [run(raise("40001"))]);
        conflicts_in_every_run(Postgres::fresh(4).await, charge::handler(), script, |b| b).await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn the_lock_timeout_of_the_claim_does_not_apply_to_the_handler() {
        let look = || [run("SHOW lock_timeout")];
        let nowait = [
            run("SET LOCAL lock_timeout = '50ms'"),
            run("UPDATE accounts SET balance = balance WHERE id = 'acc-2'"),
        ];
        let script = Script::default().always("m-1", look()).once("m-2", nowait);
        let (sandbox, stage) = stage(script).await;
        stage.deliver("m-1").await;
        assert_eq!(stage.script.answers("m-1"), ["0"]);
        // A lock timeout in the handler is a conflict. It does not mean that another process holds the claim.
        let mut holder = sandbox.pool.begin().await.unwrap();
        sqlx::query("UPDATE accounts SET balance = balance WHERE id = 'acc-2'")
            .execute(&mut *holder)
            .await
            .unwrap();
        stage.deliver("m-2").await;
        holder.rollback().await.unwrap();
        assert_eq!(stage.script.answers("m-2"), ["", "error 55P03"]);
        assert_eq!(stage.script.runs("m-2"), 2);
        assert_eq!(stage.verdicts("m-2"), [Disposition::Ack]);
        stage.stop().await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_backend_terminated_by_an_administrator_is_an_outage_and_costs_no_attempt() {
        let end = [run("SELECT pg_terminate_backend(pg_backend_pid())")];
        let (sandbox, stage) = stage(Script::default().always("m-1", end)).await;
        stage.publish("m-1");
        stage.publish("m-2");
        eventually("more tries than attempts", || async {
            stage.script.runs("m-1") > 3
        })
        .await;
        assert_eq!(sandbox.ledger_rows("m-1").await, 0);
        assert_eq!(sandbox.attempts("m-1").await, 0);
        sandbox.assert_stored_once("m-2").await;
        assert_eq!(sandbox.dead_letters().await, [""; 0]);
        stage.stop().await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_handler_that_exceeds_the_servers_idle_limit_spends_its_attempts() {
        let idle = || {
            vec![
                run("SET LOCAL idle_in_transaction_session_timeout = '100ms'"),
                Step::Sleep(Duration::from_millis(500)),
            ]
        };
        let mut with_statement = idle();
        with_statement.push(run("SELECT 1"));
        let script = Script::default().always("statement", with_statement);
        let (sandbox, stage) = stage(script.always("fence", idle())).await;
        for id in ["statement", "fence"] {
            stage.deliver(id).await;
            assert_eq!(stage.script.runs(id), 2, "{id}");
        }
        assert_eq!(sandbox.dead_letters().await, ["attempts_exhausted"; 2]);
        for text in sandbox.dead_letter_texts().await {
            assert!(
                text.contains("`idle_in_transaction_session_timeout`"),
                "{text}"
            );
        }
        assert_eq!(sandbox.ledger_total().await, 0);
        stage.stop().await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_message_that_breaks_its_own_connection_is_parked_with_an_alert() {
        let idle = [run("DO $$ BEGIN RAISE USING ERRCODE = '57P05'; END $$")];
        let (sandbox, stage) = stage(Script::default().always("m-1", idle)).await;
        stage.publish("m-1");
        stage.deliver("m-2").await;
        assert_eq!(stage.monitor.total().parked, 1);
        assert!(
            stage
                .monitor
                .health()
                .alerts
                .text()
                .contains("keeps losing its connection")
        );
        assert_eq!(sandbox.attempts("m-1").await, 0);
        assert_eq!(sandbox.dead_letters().await, [""; 0]);
        assert_eq!(
            sandbox.ledger_rows("m-1").await + sandbox.claims("m-1").await,
            0
        );
        sandbox.assert_stored_once("m-2").await;
        stage.stop().await;
    }
}

mod on_mysql {
    use super::mysql::{charge, stage};
    use super::*;
    use inbox_runtime::brokers::memory::MemoryBroker;
    use sqlx::{Executor as _, MySql};

    fn signal(number: u16) -> String {
        format!("SIGNAL SQLSTATE 'HY000' SET MYSQL_ERRNO = {number}")
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_conflict_is_tried_again_within_the_first_attempt() {
        let mut script = Script::default();
        let numbers = [1213, 1205, 1020];
        for number in numbers {
            script = script
                .once(&number.to_string(), [run(signal(number))])
                // The same error, wrapped in a type without a `source()`.
                .once(
                    &format!("hidden {number}"),
                    [Step::RunHidden(signal(number))],
                );
        }
        let (sandbox, stage) = stage(script).await;
        for id in numbers
            .iter()
            .flat_map(|number| [number.to_string(), format!("hidden {number}")])
        {
            stage.deliver(&id).await;
            assert_eq!(stage.script.runs(&id), 2, "{id}");
            // The message was not nacked, and no attempt was counted.
            assert_eq!(stage.verdicts(&id), [Disposition::Ack], "{id}");
            sandbox.assert_stored_once(&id).await;
        }
        stage.stop().await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_persistent_conflict_is_parked_after_the_retry_limit_without_blocking_others() {
        let script = Script::default().always("m-1", [run(signal(1213))]);
        conflicts_in_every_run(MySql::fresh(4).await, charge::handler(), script, |b| b).await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn an_outage_that_the_server_reports_costs_no_attempt() {
        // Too many connections, shutdown, disk full.
        let script = Script::default().first(
            "m-1",
            [1040, 1053, 1021]
                .map(|number| vec![run(signal(number))])
                .into_iter()
                .chain([Vec::new()]),
        );
        let (sandbox, stage) = stage(script).await;
        stage.deliver("m-1").await;
        assert_eq!(stage.script.runs("m-1"), 4, "max_attempts is 2");
        assert_eq!(sandbox.dead_letters().await, [""; 0]);
        sandbox.assert_stored_once("m-1").await;
        stage.stop().await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn the_lock_timeout_of_the_claim_does_not_apply_to_the_handler() {
        let look = || [run("SELECT @@innodb_lock_wait_timeout")];
        let nowait = [
            run("SET SESSION innodb_lock_wait_timeout = 1"),
            run("SELECT 1 FROM accounts WHERE id = 'acc-2' FOR UPDATE NOWAIT"),
        ];
        let script = Script::default()
            .always("m-1", look())
            .once("m-2", nowait)
            .always("m-3", look());
        let (sandbox, stage) = stage(script).await;
        stage.deliver("m-1").await;
        // A lock timeout in the handler is a conflict. It does not mean that another process holds the claim.
        let mut holder = sandbox.pool.begin().await.unwrap();
        holder
            .execute("UPDATE accounts SET balance = balance WHERE id = 'acc-2'")
            .await
            .unwrap();
        stage.deliver("m-2").await;
        holder.rollback().await.unwrap();
        stage.deliver("m-3").await;
        assert_eq!(stage.script.answers("m-1"), ["50"]);
        assert_eq!(stage.script.answers("m-2"), ["", "error HY000"]);
        assert_eq!(stage.script.runs("m-2"), 2);
        assert_eq!(stage.verdicts("m-2"), [Disposition::Ack]);
        assert_eq!(stage.script.answers("m-3"), ["50"]);
        sandbox.assert_stored_once("m-2").await;
        stage.stop().await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_connection_that_is_killed_under_a_handler_parks_it_with_an_alert() {
        let kill = [swallow("KILL CONNECTION CONNECTION_ID()"), run("SELECT 1")];
        let (sandbox, stage) = stage(Script::default().always("m-1", kill)).await;
        stage.publish("m-1");
        stage.deliver("m-2").await;
        assert_eq!(stage.monitor.total().parked, 1);
        assert!(
            stage
                .monitor
                .health()
                .alerts
                .text()
                .contains("keeps losing its connection")
        );
        assert_eq!(sandbox.attempts("m-1").await, 0);
        assert_eq!(sandbox.dead_letters().await, [""; 0]);
        assert_eq!(
            sandbox.ledger_rows("m-1").await + sandbox.claims("m-1").await,
            0
        );
        sandbox.assert_stored_once("m-2").await;
        stage.stop().await;
    }

    /// When the claim's holder rolls back, all waiting sessions get a shared lock, and all but one then deadlock.
    #[tokio::test(flavor = "multi_thread")]
    async fn one_waiting_copy_is_processed_when_the_claim_is_rolled_back() {
        let sandbox = MySql::fresh(9).await;
        let mut holder = sandbox.pool.begin().await.unwrap();
        holder
            .execute("INSERT INTO inbox_processed_messages (message_id, consumer_name) VALUES ('m-1', 'billing')")
            .await
            .unwrap();
        let script = Script::default();
        let mut waiting = Vec::new();
        for _ in 0..3 {
            let broker = MemoryBroker::new();
            let inbox = sandbox
                .builder()
                .source("orders", broker.queue("orders"))
                .register(charge::handler())
                .state(script.clone())
                .concurrency(1)
                .claim_timeout(Duration::from_secs(20));
            let running = inbox.start().await;
            broker.publish("orders", order("m-1"));
            waiting.push((broker, running));
        }
        let claims = "SELECT COUNT(*) FROM information_schema.PROCESSLIST \
                      WHERE DB = DATABASE() AND ID <> CONNECTION_ID() \
                      AND INFO RLIKE '^(SET STATEMENT [^;]*)?INSERT INTO.*inbox_processed_messages'";
        eventually("three claims that wait", || async {
            sandbox.number(claims).await == 3
        })
        .await;
        holder.rollback().await.unwrap();
        for (broker, running) in waiting {
            all_acked(&broker).await;
            running.stop().await;
        }
        assert_eq!(script.runs("m-1"), 1);
        sandbox.assert_stored_once("m-1").await;
        assert_eq!(sandbox.attempts("m-1").await, 0);
        assert_eq!(sandbox.dead_letters().await, [""; 0]);
    }

    /// A failed insert locks the existing claim. That lock must be released once the claim has been read.
    #[tokio::test(flavor = "multi_thread")]
    async fn a_duplicate_leaves_no_lock_on_the_claim() {
        let (sandbox, stage) = stage(Script::default()).await;
        stage.deliver("m-1").await;
        stage.deliver("m-1").await;
        assert_eq!(stage.acks("m-1"), 2);
        sandbox
            .run("SELECT * FROM inbox_processed_messages FOR UPDATE NOWAIT")
            .await;
        stage.stop().await;
    }
}

mod on_sqlite {
    use super::sqlite::charge;
    use super::*;
    use inbox_guarantees::{EventLog, sqlite_pool};
    use inbox_runtime::config::RetryPolicy;
    use sqlx::sqlite::{SqliteConnectOptions, SqliteJournalMode, SqlitePoolOptions};
    use sqlx::{Executor as _, Sqlite};
    use tokio::sync::Notify;

    /// Decides whether a given run of a message writes on a second connection, which fails with `SQLITE_BUSY`.
    #[derive(Clone)]
    struct Meets(fn(&str, usize) -> bool);

    #[inbox_handler(consumer = "billing")]
    async fn meets_itself(
        order: OrderPlaced,
        tx: &mut Tx<Sqlite>,
        id: MessageId,
        State(script): State<Script>,
        State(other): State<sqlx::SqlitePool>,
        State(meets): State<Meets>,
    ) -> Result<(), HandlerError> {
        bill!(Sqlite, order, id, tx);
        script.play(&id, tx).await?;
        if meets.0(id.as_str(), script.runs(id.as_str())) {
            let mut conn = other.acquire().await?;
            sqlx::raw_sql("PRAGMA busy_timeout = 0; BEGIN IMMEDIATE")
                .execute(&mut *conn)
                .await?;
        }
        Ok(())
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_busy_database_is_tried_again_within_the_first_attempt() {
        let sandbox = Sqlite::fresh(4).await;
        let other = sqlite_pool(sandbox.url.as_ref(), 1).await;
        let stage = Stage::start(
            &sandbox.pool,
            Script::default(),
            meets_itself::handler(),
            |builder| builder.state(other).state(Meets(|_, run| run == 1)),
        )
        .await;
        stage.deliver("m-1").await;
        assert_eq!(stage.script.runs("m-1"), 2);
        assert_eq!(stage.verdicts("m-1"), [Disposition::Ack]);
        sandbox.assert_stored_once("m-1").await;
        stage.stop().await;
    }

    #[tokio::test]
    async fn a_persistent_conflict_is_parked_after_the_retry_limit_without_blocking_others() {
        let (log, _guard) = EventLog::of_thread();
        let sandbox = Sqlite::fresh(4).await;
        let other = sqlite_pool(sandbox.url.as_ref(), 1).await;
        conflicts_in_every_run(
            sandbox,
            meets_itself::handler(),
            Script::default(),
            |builder| builder.state(other).state(Meets(|id, _| id == "m-1")),
        )
        .await;
        let log = log.text();
        assert!(log.contains("waiting for its own lock"), "{log}");
    }

    /// On the first run, starts a reader that holds the file until it is released.
    #[inbox_handler(consumer = "billing", max_attempts = 1)]
    async fn is_read_meanwhile(
        order: OrderPlaced,
        tx: &mut Tx<Sqlite>,
        id: MessageId,
        State(script): State<Script>,
        State(other): State<sqlx::SqlitePool>,
        State(release): State<Arc<Notify>>,
    ) -> Result<(), HandlerError> {
        bill!(Sqlite, order, id, tx);
        script.play(&id, tx).await?;
        if script.runs(id.as_str()) == 1 {
            let mut reading = other.begin().await?;
            reading.execute("SELECT * FROM accounts").await?;
            tokio::spawn(async move {
                release.notified().await;
                reading.commit().await
            });
        }
        Ok(())
    }

    /// Without a write-ahead log, readers block a writer's COMMIT.
    #[tokio::test(flavor = "multi_thread")]
    async fn a_reader_that_blocks_the_commit_costs_no_attempt() {
        let sandbox = Sqlite::fresh(1).await;
        sandbox.pool.close().await;
        let options = SqliteConnectOptions::clone(&sandbox.pool.connect_options())
            .journal_mode(SqliteJournalMode::Delete);
        let pool = SqlitePoolOptions::new()
            .connect_with(options)
            .await
            .unwrap();
        let handler = is_read_meanwhile::handler();
        let release = Arc::new(Notify::new());
        let stage = Stage::start(&pool, Script::default(), handler, |builder| {
            builder
                .state(pool.clone())
                .state(Arc::clone(&release))
                .claim_timeout(Duration::from_millis(200))
                .retry(RetryPolicy::default().max_conflict_runs(1))
        })
        .await;
        stage.publish("m-1");
        eventually("the COMMIT fails", || async {
            let total = stage.monitor.total();
            total.conflicts + total.infrastructure > 0
        })
        .await;
        release.notify_one();
        all_acked(&stage.broker).await;
        assert!(stage.script.runs("m-1") > 1);
        assert_eq!(
            Sqlite::texts(&pool, "SELECT failure FROM inbox_dead_letters").await,
            [""; 0]
        );
        let stored = "SELECT count(*) FROM ledger WHERE msg_id = 'm-1'";
        assert_eq!(Sqlite::number(&pool, stored).await, 1);
        stage.stop().await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn writers_wait_for_each_other_instead_of_failing() {
        let sandbox = Sqlite::fresh(4).await;
        let other = sqlite_pool(sandbox.url.as_ref(), 4).await;
        let slow = [
            run("SELECT count(*) FROM ledger"),
            Step::Sleep(Duration::from_millis(100)),
        ];
        let ids: Vec<String> = (0..10).map(|n| format!("m-{n}")).collect();
        let script = |slow: &[Step]| {
            ids.iter().fold(Script::default(), |script, id| {
                script.always(id, slow.to_vec())
            })
        };
        let one = Stage::start(&sandbox.pool, script(&slow), charge::handler(), |builder| {
            builder
        })
        .await;
        let two = Stage::start(&other, script(&slow), charge::handler(), |builder| builder).await;
        for (n, id) in ids.iter().enumerate() {
            let stage = if n % 2 == 0 { &one } else { &two };
            stage.broker.publish("orders", order(id));
        }
        all_acked(&one.broker).await;
        all_acked(&two.broker).await;
        for (n, id) in ids.iter().enumerate() {
            let stage = if n % 2 == 0 { &one } else { &two };
            assert_eq!(stage.verdicts(id), [Disposition::Ack], "{id}");
            assert_eq!(stage.script.runs(id), 1);
            sandbox.assert_stored_once(id).await;
        }
        one.stop().await;
        two.stop().await;
    }
}

mod slow {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn a_statement_abandoned_by_its_handler_counts_as_a_failure_on_sqlite() {
        let never_ends = "WITH RECURSIVE numbers (n) AS (SELECT 1 UNION ALL SELECT n + 1 FROM numbers) \
                          SELECT count(*) FROM numbers";
        abandoned(sqlite::charge::handler(), never_ends).await;
    }
}
