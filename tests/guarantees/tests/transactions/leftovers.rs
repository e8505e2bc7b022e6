//! Unread responses, broken savepoints and triggers on the claims neither lose a message nor apply it twice.

use futures_util::StreamExt as _;
use inbox_guarantees::script::{Script, Stage, Step, run, swallow};
use inbox_guarantees::{
    OrderPlaced, Sandbox, TestDatabase, all_acked, bill, eventually, on_each_database,
};
use inbox_runtime::__internal::Handler;
use inbox_runtime::{HandlerError, MessageId, State, Tx, inbox_handler};
use sqlx::postgres::{PgConnectOptions, PgPoolOptions};
use sqlx::{Executor as _, MySql, Postgres, Sqlite};

/// Inserts a row that violates a deferred constraint.
const ORPHAN: &str = "INSERT INTO child VALUES ('nobody')";
const CHILD: &str =
    "CREATE TABLE child (account text REFERENCES accounts (id) DEFERRABLE INITIALLY DEFERRED)";

async fn stage<H: Handler>(sandbox: &Sandbox<H::Db>, script: Script, handler: H) -> Stage
where
    H::Db: TestDatabase,
{
    Stage::start(&sandbox.pool, script, handler, |builder| builder).await
}

/// Database-specific state that a handler can leave behind.
trait Leftovers: TestDatabase {
    /// Makes the session or the rest of the transaction read-only.
    const READ_ONLY: &str;
}

impl Leftovers for Postgres {
    const READ_ONLY: &str = "SET TRANSACTION READ ONLY";
}

impl Leftovers for MySql {
    const READ_ONLY: &str = "SET SESSION TRANSACTION READ ONLY";
}

impl Leftovers for Sqlite {
    const READ_ONLY: &str = "PRAGMA query_only = ON";
}

on_each_database!(
    #[inbox_handler(consumer = "billing", timeout = "5s", max_attempts = 3)]
    pub(super) async fn charge(
        order: OrderPlaced,
        tx: &mut Tx<Db>,
        id: MessageId,
        State(script): State<Script>,
    ) -> Result<(), HandlerError> {
        bill!(Db, order, id, tx);
        script.play(&id, tx).await
    }

    /// Like [`charge`], but m-1 leaves unread responses.
    #[inbox_handler(consumer = "billing", timeout = "5s", max_attempts = 3)]
    async fn looks_away(
        order: OrderPlaced,
        tx: &mut Tx<Db>,
        id: MessageId,
        State(script): State<Script>,
    ) -> Result<(), HandlerError> {
        bill!(Db, order, id, tx);
        if id.as_str() == "m-1" {
            for answers in [
                "SELECT id FROM accounts",
                "SELECT 1; SELECT 2; SELECT 3; SELECT 4",
            ] {
                let mut rows = sqlx::raw_sql(answers).fetch(&mut *tx);
                let _ = rows.next().await;
            }
        }
        script.play(&id, tx).await
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn responses_that_a_handler_left_unread_do_not_decide_any_outcome() {
        let sandbox = Db::fresh(2).await;
        let script = Script::default().always("m-1", [swallow("SELECT 42")]);
        let stage = stage(&sandbox, script, looks_away::handler()).await;
        for id in ["m-1", "m-2", "m-3"] {
            stage.publish(id);
        }
        all_acked(&stage.broker).await;
        for id in ["m-1", "m-2", "m-3"] {
            sandbox.assert_stored_once(id).await;
            assert_eq!(stage.script.runs(id), 1, "{id}");
        }
        stage.stop().await;
        Db::assert_clean(&sandbox.pool).await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_handler_that_ends_read_only_neither_partially_succeeds_nor_blocks_others() {
        let sandbox = Db::fresh(2).await;
        let runs = [vec![Step::Fail("out of stock")], vec![run(Db::READ_ONLY)]];
        let stage = stage(
            &sandbox,
            Script::default().first("m-1", runs),
            charge::handler(),
        )
        .await;
        stage.deliver("m-1").await;
        stage.deliver("m-2").await;
        if sandbox.dead_letters().await.is_empty() {
            sandbox.assert_stored_once("m-1").await;
        } else {
            assert_eq!(sandbox.dead_letters().await, ["attempts_exhausted"]);
            assert_eq!(
                sandbox.ledger_rows("m-1").await + sandbox.claims("m-1").await,
                0
            );
        }
        sandbox.assert_stored_once("m-2").await;
        assert_eq!(stage.script.runs("m-2"), 1);
        stage.stop().await;
        Db::assert_clean(&sandbox.pool).await;
    }
);

/// Starts to read a COPY and leaves the rest of it in the connection.
async fn half_read_copy(tx: &mut Tx<Postgres>) {
    if let Ok(mut rows) = tx.copy_out_raw("COPY (SELECT 1) TO STDOUT").await {
        let _ = rows.next().await;
    }
}

/// Like [`postgres::charge`], but the first run of m-1 leaves a COPY half read and ignores later results.
#[inbox_handler(consumer = "billing", timeout = "5s", max_attempts = 3)]
async fn copies(
    order: OrderPlaced,
    tx: &mut Tx<Postgres>,
    id: MessageId,
    State(script): State<Script>,
) -> Result<(), HandlerError> {
    let first = script.runs(id.as_str()) == 0;
    bill!(Postgres, order, id, tx);
    if id.as_str() == "m-1" && first {
        tx.execute(ORPHAN).await?;
        half_read_copy(tx).await;
        script.play(&id, tx).await?;
    }
    Ok(())
}

/// The driver mistakes the responses to earlier statements for those to the fence and the COMMIT.
async fn shifted(ignored: &str) {
    let sandbox = Postgres::fresh(2).await;
    sandbox.run(CHILD).await;
    let script = Script::default().always("m-1", [swallow(ignored)]);
    let stage = stage(&sandbox, script, copies::handler()).await;
    for id in ["m-1", "m-2", "m-3"] {
        stage.publish(id);
    }
    all_acked(&stage.broker).await;
    for id in ["m-1", "m-2", "m-3"] {
        sandbox.assert_stored_once(id).await;
    }
    stage.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_response_to_another_statement_is_not_mistaken_for_a_commit() {
    shifted("SELECT 42").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_matching_number_of_responses_is_not_mistaken_for_a_commit() {
    shifted("SELECT 1; SELECT 2; SELECT 3; SELECT 4").await;
}

/// Like [`postgres::charge`], but m-1 leaves two unread responses.
#[inbox_handler(consumer = "billing", timeout = "5s", max_attempts = 3)]
async fn copies_twice(
    order: OrderPlaced,
    tx: &mut Tx<Postgres>,
    id: MessageId,
    State(script): State<Script>,
) -> Result<(), HandlerError> {
    bill!(Postgres, order, id, tx);
    if id.as_str() == "m-1" {
        half_read_copy(tx).await;
        half_read_copy(tx).await;
        script.play(&id, tx).await?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_response_to_another_statement_does_not_mark_the_next_message_as_a_duplicate() {
    let sandbox = Postgres::fresh(2).await;
    let ignored = [
        swallow("SET LOCAL app.a = 'x'"),
        swallow("SET LOCAL app.b = 'x'"),
    ];
    let script = Script::default().always("m-1", ignored);
    let stage = stage(&sandbox, script, copies_twice::handler()).await;
    for id in ["m-1", "m-2", "m-3"] {
        stage.publish(id);
    }
    all_acked(&stage.broker).await;
    for id in ["m-2", "m-3"] {
        sandbox.assert_stored_once(id).await;
    }
    let kept = sandbox.ledger_rows("m-1").await == 1 || sandbox.dead_letters().await.len() == 1;
    assert!(kept, "m-1 is lost");
    stage.stop().await;
}

macro_rules! halves {
    ($db:ty, $name:ident) => {
        /// Bills in a savepoint, and writes again after it. The first runs of m-1 and m-3 request a savepoint in a
        /// failed transaction, after which the driver believes that no transaction is open.
        #[inbox_handler(consumer = "billing", timeout = "5s", max_attempts = 3)]
        async fn $name(
            order: OrderPlaced,
            tx: &mut Tx<$db>,
            id: MessageId,
            State(script): State<Script>,
        ) -> Result<(), HandlerError> {
            let first = script.runs(id.as_str()) == 0;
            if let Err(error) = script.play(&id, tx).await {
                if first {
                    let _ = tx.savepoint().await.map(drop);
                }
                return Err(error);
            }
            let mut half = tx.savepoint().await?;
            bill!($db, order, id, half);
            half.release().await?;
            tx.execute(
                "INSERT INTO ledger (account, amount, msg_id) VALUES ('acc-2', 1, 'second half')",
            )
            .await?;
            Ok(())
        }
    };
}

halves!(Postgres, halves);
halves!(Sqlite, halves_on_sqlite);

fn raise(code: &str) -> Step {
    run(format!(
        "DO $$ BEGIN RAISE 'conflict' USING ERRCODE = '{code}'; END $$"
    ))
}

#[tokio::test(flavor = "multi_thread")]
async fn a_failed_savepoint_does_not_let_the_next_message_commit_partially() {
    let sandbox = Postgres::fresh(2).await;
    let script = Script::default().once("m-1", [raise("40001")]);
    let stage = stage(&sandbox, script, halves::handler()).await;
    stage.publish("m-1");
    eventually("m-1 ran", || async { stage.script.runs("m-1") > 0 }).await;
    stage.publish("m-2");
    all_acked(&stage.broker).await;
    sandbox.assert_stored_once("m-1").await;
    sandbox.assert_stored_once("m-2").await;
    assert_eq!(sandbox.ledger_rows("second half").await, 2);
    stage.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_savepoint_that_failed_leaves_no_open_transaction_to_the_pool() {
    let sandbox = Postgres::fresh(2).await;
    let script = Script::default().once("m-3", [raise("53300")]);
    let stage = stage(&sandbox, script, halves::handler()).await;
    stage.publish("m-3");
    eventually("m-3 ran", || async { stage.script.runs("m-3") > 0 }).await;
    stage.stop().await;
    let mut first = sandbox.pool.acquire().await.unwrap();
    let mut second = sandbox.pool.acquire().await.unwrap();
    first
        .execute("INSERT INTO accounts (id, balance) VALUES ('app-1', 0)")
        .await
        .unwrap();
    second
        .execute("INSERT INTO accounts (id, balance) VALUES ('app-2', 0)")
        .await
        .unwrap();
    let other = sandbox.another_pool(1).await;
    let stored = "SELECT count(*) FROM accounts WHERE id LIKE 'app-%'";
    assert_eq!(Postgres::number(&other, stored).await, 2);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_savepoint_in_a_transaction_that_has_failed_is_a_failure_that_counts() {
    let sandbox = Postgres::fresh(2).await;
    let script = Script::default().always("m-1", [swallow("SELECT 1/0")]);
    let stage = stage(&sandbox, script, halves::handler()).await;
    stage.deliver("m-1").await;
    assert_eq!(sandbox.dead_letters().await, ["attempts_exhausted"]);
    assert_eq!(stage.script.runs("m-1"), 3);
    stage.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_handlers_commit_before_a_savepoint_that_fails_is_reported() {
    let sandbox = Postgres::fresh(2).await;
    let script = Script::default().always("m-1", [run("COMMIT")]);
    let stage = stage(&sandbox, script, halves::handler()).await;
    stage.deliver("m-1").await;
    assert_eq!(sandbox.dead_letters().await, ["handler_committed"]);
    stage.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_read_only_end_after_a_failure_is_a_failure_that_counts() {
    let sandbox = Postgres::fresh(2).await;
    let runs = [
        vec![Step::Fail("out of stock")],
        vec![run("SET TRANSACTION READ ONLY")],
    ];
    let stage = stage(
        &sandbox,
        Script::default().first("m-1", runs),
        postgres::charge::handler(),
    )
    .await;
    stage.deliver("m-1").await;
    assert_eq!(sandbox.dead_letters().await, ["attempts_exhausted"]);
    assert_eq!(sandbox.ledger_rows("m-1").await, 0);
    stage.stop().await;
}

/// `swallows` creates a trigger that silently discards claims. MariaDB's triggers cannot do that.
async fn swallowed<H: Handler>(handler: H, (swallows, no_more): (String, &str))
where
    H::Db: TestDatabase,
{
    let sandbox = H::Db::fresh(2).await;
    let stage = stage(&sandbox, Script::default(), handler).await;
    sandbox.run(&swallows).await;
    stage.publish("m-1");
    stage.until_failed_tries(3).await;
    assert_eq!(
        stage.acks("m-1"),
        0,
        "acked without a run and without a claim"
    );
    sandbox.run(no_more).await;
    all_acked(&stage.broker).await;
    sandbox.assert_stored_once("m-1").await;
    stage.stop().await;
}

/// Returns SQL to create and to drop a trigger that silently skips `event` on claims.
fn ignores_on_postgres(event: &str) -> (String, &'static str) {
    let ignores = format!(
        "CREATE FUNCTION ignore() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN RETURN NULL; END'; \
         CREATE TRIGGER ignores BEFORE {event} ON inbox_processed_messages FOR EACH ROW EXECUTE FUNCTION ignore()"
    );
    let no_more = "DROP TRIGGER ignores ON inbox_processed_messages";
    (ignores, no_more)
}

fn ignores_on_sqlite(event: &str) -> (String, &'static str) {
    let ignores = format!(
        "CREATE TRIGGER ignores BEFORE {event} ON inbox_processed_messages BEGIN SELECT RAISE(IGNORE); END"
    );
    (ignores, "DROP TRIGGER ignores")
}

#[tokio::test(flavor = "multi_thread")]
async fn silently_dropped_claims_are_not_mistaken_for_duplicates_on_postgres() {
    swallowed(postgres::charge::handler(), ignores_on_postgres("INSERT")).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn silently_dropped_claims_are_not_mistaken_for_duplicates_on_sqlite() {
    swallowed(sqlite::charge::handler(), ignores_on_sqlite("INSERT")).await;
}

/// `keeps` creates a trigger that silently skips deletes of claims.
async fn kept<H: Handler>(handler: H, (keeps, no_more): (String, &str))
where
    H::Db: TestDatabase,
{
    let sandbox = H::Db::fresh(2).await;
    sandbox.run(&keeps).await;
    let script = Script::default().always("m-1", [Step::Fail("out of stock")]);
    let stage = stage(&sandbox, script, handler).await;
    stage.publish("m-1");
    stage.until_failed_tries(5).await;
    assert_eq!(
        stage.acks("m-1"),
        0,
        "a dead letter whose replay would be a duplicate"
    );
    sandbox.run(no_more).await;
    all_acked(&stage.broker).await;
    assert_eq!(sandbox.dead_letters().await, ["attempts_exhausted"]);
    assert_eq!(sandbox.claims("m-1").await, 0);
    stage.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_message_whose_claim_cannot_be_withdrawn_is_not_dead_lettered_on_postgres() {
    kept(postgres::charge::handler(), ignores_on_postgres("DELETE")).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_message_whose_claim_cannot_be_withdrawn_is_not_dead_lettered_on_sqlite() {
    kept(sqlite::charge::handler(), ignores_on_sqlite("DELETE")).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_handlers_search_path_and_temporary_tables_stop_no_message_that_failed_before() {
    let sandbox = Postgres::fresh(2).await;
    let fails_then = |sql| [vec![Step::Fail("out of stock")], vec![run(sql)]];
    let script = Script::default()
        .first("m-1", fails_then("CREATE TEMP TABLE inbox_attempts ()"))
        .first("m-2", fails_then("SET LOCAL search_path = ''"));
    let pool = sandbox.another_pool(2).await;
    let stage = Stage::start(&pool, script, postgres::charge::handler(), |builder| {
        builder
    })
    .await;
    for id in ["m-1", "m-2"] {
        stage.deliver(id).await;
        sandbox.assert_stored_once(id).await;
        assert_eq!(sandbox.attempts(id).await, 0, "{id}");
    }
    stage.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn pool_settings_are_preserved_regardless_of_backslash_escaping() {
    let sandbox = Postgres::fresh(2).await;
    let options = PgConnectOptions::clone(&sandbox.pool.connect_options());
    let pool = PgPoolOptions::new()
        .max_connections(2)
        .after_connect(|conn, _| {
            Box::pin(async move {
                conn.execute(r"SET application_name = 'dom\name'").await?;
                Ok(())
            })
        })
        .connect_with(options)
        .await
        .unwrap();
    let script = Script::default()
        .always("m-0", [run("SHOW application_name")])
        .always("m-1", [run("SET standard_conforming_strings = off")])
        .always("m-2", [run("SHOW application_name")]);
    let stage = Stage::start(&pool, script, postgres::charge::handler(), |builder| {
        builder
    })
    .await;
    for id in ["m-0", "m-1", "m-2"] {
        stage.deliver(id).await;
    }
    assert_eq!(stage.script.answers("m-2"), [r"dom\name"]);
    assert_eq!(stage.script.answers("m-0"), stage.script.answers("m-2"));
    stage.stop().await;
}

mod on_sqlite {
    use super::*;

    /// The violation rolls back the whole transaction, so a savepoint would begin a new one.
    const LOSES: &str = "INSERT OR ROLLBACK INTO accounts (id, balance) VALUES ('acc-1', 0)";

    #[tokio::test(flavor = "multi_thread")]
    async fn a_savepoint_after_a_lost_transaction_does_not_let_a_message_commit_partially() {
        let sandbox = Sqlite::fresh(2).await;
        let script = Script::default().once("m-1", [run(LOSES)]);
        let stage = stage(&sandbox, script, halves_on_sqlite::handler()).await;
        stage.publish("m-1");
        eventually("m-1 ran", || async { stage.script.runs("m-1") > 0 }).await;
        stage.publish("m-2");
        all_acked(&stage.broker).await;
        sandbox.assert_stored_once("m-1").await;
        sandbox.assert_stored_once("m-2").await;
        assert_eq!(sandbox.ledger_rows("second half").await, 2);
        stage.stop().await;
        Sqlite::assert_clean(&sandbox.pool).await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_savepoint_after_a_lost_transaction_is_a_failure_that_counts() {
        let sandbox = Sqlite::fresh(2).await;
        let script = Script::default().always("m-1", [swallow(LOSES)]);
        let stage = stage(&sandbox, script, halves_on_sqlite::handler()).await;
        stage.deliver("m-1").await;
        assert_eq!(sandbox.dead_letters().await, ["attempts_exhausted"]);
        assert_eq!(stage.script.runs("m-1"), 3);
        assert_eq!(sandbox.ledger_total().await, 0);
        stage.stop().await;
        Sqlite::assert_clean(&sandbox.pool).await;
    }
}
