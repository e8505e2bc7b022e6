//! A fault of sqlx 0.9.1, which the inbox notices if the nested transactions began on its `Tx`.
//!
//! sqlx names a savepoint after its depth, and does not release one that it rolls back to. If a nested `commit` is
//! dropped after its RELEASE was sent, sqlx still rolls back to that name, which now means an older savepoint.

use futures_util::FutureExt as _;
use inbox_guarantees::proxy::Proxied as _;
use inbox_guarantees::{
    BuilderExt as _, OrderPlaced, Sandbox, TestDatabase as _, on_each_database, order,
};
use inbox_runtime::{HandlerError, MessageId, Tx, inbox_handler};
use sea_orm::{TransactionSession as _, TransactionTrait as _};
use sqlx::{Acquire, AssertSqlSafe, Connection, Executor as _, PgPool, Postgres};

const EFFECT: &str = "INSERT INTO ledger (account, amount, msg_id) VALUES ('acc-1', 0, 'm-1')";

#[tokio::test]
async fn plain_sqlx_loses_earlier_writes_if_a_nested_commit_is_dropped() {
    let sandbox = Postgres::fresh(2).await;
    // The proxy runs on this thread, so no response can arrive during a poll.
    let (_proxy, options) = Postgres::proxy_to(&sandbox).await;
    let mut conn = sqlx::PgConnection::connect_with(&options).await.unwrap();
    let mut tx = Connection::begin(&mut conn).await.unwrap();
    drop(tx.begin().await.unwrap());
    tx.execute(EFFECT).await.unwrap();
    let nested = tx.begin().await.unwrap();
    assert!(nested.commit().now_or_never().is_none());
    tx.commit().await.unwrap();
    assert_eq!(
        sandbox.ledger_total().await,
        0,
        "sqlx is fixed: require that version, delete the core's `database/nested.rs`, and remove this limit from the \
         guide, the attribute's documentation, the threat model and llms.txt"
    );
}

#[inbox_handler(consumer = "billing", max_attempts = 1)]
async fn give_up(_order: OrderPlaced, tx: &mut Tx<Postgres>) -> Result<(), HandlerError> {
    drop(tx.savepoint().await?);
    tx.execute(EFFECT).await?;
    drop(tx.savepoint().await?.release().now_or_never());
    Ok(())
}

#[tokio::test]
async fn a_dropped_release_of_a_savepoint_commits_no_claim_without_its_effect() {
    let sandbox = Postgres::fresh(2).await;
    let (_proxy, options) = Postgres::proxy_to(&sandbox).await;
    let inbox = sandbox.inbox_on(PgPool::connect_lazy_with(options));
    let running = inbox.register(give_up::handler()).start().await;
    sandbox.deliver(order("m-1")).await;
    running.stop().await;
    assert_eq!(sandbox.claims("m-1").await, 0);
    assert_eq!(sandbox.dead_letters().await, ["attempts_exhausted"]);
}

/// Each is the id of a message, and lists what its handler does.
const INTERRUPTED: [&str; 12] = [
    "write, interrupt",
    "rollback, write, interrupt",
    "drop, write, interrupt",
    "drop, rollback, write, interrupt",
    "commit, drop, commit, drop, write, interrupt",
    "savepoint rollback, write, interrupt",
    "savepoint drop, write, interrupt",
    "savepoint rollback, write, interrupt on the connection",
    "orm rollback, write, interrupt on the connection",
    "drop, write, commit, commit, interrupt",
    "drop, write, commit in a savepoint, interrupt",
    "drop, write, interrupt, rollback, commit",
];

const CORRECT: [&str; 4] = [
    "rollback, write, commit, drop, commit, rollback",
    "savepoint drop, commit, write, commit in a savepoint, savepoint rollback, commit",
    "drop, write, SAVEPOINT a, commit, drop, commit, ROLLBACK TO a, commit",
    "commit, write, SAVEPOINT a, commit, ROLLBACK TO a",
];

fn insert(entry: &str) -> sqlx::RawSql {
    sqlx::raw_sql(AssertSqlSafe(format!(
        "INSERT INTO ledger (account, amount, msg_id) VALUES ('acc-1', 0, '{entry}')"
    )))
}

on_each_database!(
    #[inbox_handler(consumer = "billing", max_attempts = 1)]
    pub(super) async fn follow(
        _order: OrderPlaced,
        tx: &mut Tx<Db>,
        id: MessageId,
    ) -> Result<(), HandlerError> {
        for action in id.as_str().split(", ") {
            match action {
                "write" => _ = tx.execute(insert(id.as_str())).await?,
                "commit" => Acquire::begin(&mut *tx).await?.commit().await?,
                "rollback" => Acquire::begin(&mut *tx).await?.rollback().await?,
                "drop" => drop(Acquire::begin(&mut *tx).await?),
                "savepoint rollback" => tx.savepoint().await?.rollback().await?,
                "savepoint drop" => drop(tx.savepoint().await?),
                "orm rollback" => tx.sea_orm().begin().await?.rollback().await?,
                "commit in a savepoint" => {
                    let mut outer = tx.savepoint().await?;
                    Acquire::begin(&mut *outer).await?.commit().await?;
                    outer.release().await?;
                }
                "interrupt" => drop(Acquire::begin(&mut *tx).await?.commit().now_or_never()),
                "interrupt on the connection" => {
                    drop(Connection::begin(&mut **tx).await?.commit().now_or_never());
                }
                sql => _ = tx.execute(AssertSqlSafe(sql)).await?,
            }
        }
        Ok(())
    }

    /// Only PostgreSQL has the fault. MySQL replaces a savepoint of the same name, and sqlx omits SQLite's rollback.
    #[tokio::test]
    async fn a_dropped_nested_commit_commits_no_claim_without_its_effect() {
        let sandbox = Db::fresh(10).await;
        let running = sandbox.inbox().register(follow::handler()).start().await;
        for id in INTERRUPTED {
            sandbox.deliver(order(id)).await;
            let claims = sandbox.claims(id).await;
            assert_eq!(sandbox.ledger_rows(id).await, claims, "{id}");
        }
        running.stop().await;
    }

    #[tokio::test]
    async fn nested_transactions_that_end_normally_fail_no_attempt() {
        let sandbox = Db::fresh(10).await;
        let running = sandbox.inbox().register(follow::handler()).start().await;
        for id in CORRECT {
            sandbox.deliver(order(id)).await;
        }
        running.stop().await;
        assert_eq!(sandbox.dead_letter_texts().await, [""; 0]);
        assert_eq!(sandbox.ledger().await, CORRECT);
    }
);

/// Returns the messages that have a claim.
async fn claimed(sandbox: &Sandbox<Postgres>) -> Vec<String> {
    let select = "SELECT message_id FROM inbox_processed_messages ORDER BY message_id";
    sandbox.texts(select).await
}

#[tokio::test]
async fn a_dropped_nested_commit_fails_the_attempt() {
    let sandbox = Postgres::fresh(2).await;
    let (_proxy, options) = Postgres::proxy_to(&sandbox).await;
    let inbox = sandbox.inbox_on(PgPool::connect_lazy_with(options));
    let running = inbox.register(postgres::follow::handler()).start().await;
    for id in INTERRUPTED {
        sandbox.deliver(order(id)).await;
    }
    running.stop().await;
    assert_eq!(claimed(&sandbox).await, [""; 0]);
    assert_eq!(sandbox.ledger_total().await, 0);
    let texts = sandbox.dead_letter_texts().await;
    assert_eq!(texts.len(), INTERRUPTED.len());
    assert!(texts[1].contains("nested `commit`"), "{texts:#?}");
}

#[tokio::test]
async fn a_dropped_nested_commit_does_not_undo_another_message_of_its_transaction() {
    let sandbox = Postgres::fresh(2).await;
    let (_proxy, options) = Postgres::proxy_to(&sandbox).await;
    let ids = Vec::from_iter((0..8).map(|n| format!("SELECT {n}, drop, write")));
    ids.iter().for_each(|id| sandbox.publish(order(id)));
    sandbox.publish(order("interrupt"));
    let inbox = sandbox.inbox_on(PgPool::connect_lazy_with(options));
    let handler = postgres::follow::handler().messages_per_transaction(16);
    let running = inbox.register(handler).concurrency(1).start().await;
    sandbox.until_acked().await;
    running.stop().await;
    let mut ledger = sandbox.ledger().await;
    ledger.sort();
    assert_eq!(ledger, ids);
    assert_eq!(claimed(&sandbox).await, ids);
}

/// A savepoint that stays keeps a lock after the next write, and thousands would fill the server's lock table.
#[tokio::test]
async fn committed_nested_transactions_leave_no_savepoints() -> sqlx::Result<()> {
    let sandbox = Postgres::fresh(2).await;
    let mut tx = Tx::for_test(&sandbox.pool).await?;
    drop(Acquire::begin(&mut tx).await?);
    for _ in 0..10 {
        Acquire::begin(&mut tx).await?.commit().await?;
        tx.savepoint().await?.rollback().await?;
    }
    tx.execute(EFFECT).await?;
    let locks =
        "SELECT count(*) FROM pg_locks WHERE locktype = 'transactionid' AND pid = pg_backend_pid()";
    let locks: i64 = sqlx::query_scalar(locks).fetch_one(&mut tx).await?;
    // The transaction, the dropped savepoint, and the one that hides it.
    assert_eq!(locks, 3);
    Ok(())
}

mod slow {
    use super::*;

    #[tokio::test]
    async fn a_dropped_nested_commit_fails_the_attempt_after_any_three_nested_transactions() {
        const ENDS: [&str; 4] = ["commit", "drop", "savepoint drop", "commit in a savepoint"];
        let sandbox = Postgres::fresh(2).await;
        let (_proxy, options) = Postgres::proxy_to(&sandbox).await;
        let inbox = sandbox.inbox_on(PgPool::connect_lazy_with(options));
        let running = inbox.register(postgres::follow::handler()).start().await;
        for n in 0..64 {
            let earlier = [n / 16, n / 4 % 4, n % 4].map(|end| ENDS[end]).join(", ");
            for last in ["commit", "interrupt"] {
                let id = format!("{earlier}, write, {last}");
                sandbox.deliver(order(&id)).await;
                let stored = [sandbox.claims(&id).await, sandbox.ledger_rows(&id).await];
                assert_eq!(stored, [i64::from(last == "commit"); 2], "{id}");
            }
        }
        running.stop().await;
    }
}
