//! A fault of sqlx 0.9.1 that the inbox cannot see, and the form that avoids it.
//!
//! sqlx names a savepoint after its depth, and does not release one that it rolls back to. If a nested `commit` is
//! dropped after its RELEASE was sent, sqlx still rolls back to that name, which now means an older savepoint.

use futures_util::FutureExt as _;
use inbox_guarantees::proxy::Proxied as _;
use inbox_guarantees::{BuilderExt as _, OrderPlaced, TestDatabase as _, order};
use inbox_runtime::{HandlerError, Tx, inbox_handler};
use sqlx::{Connection as _, Executor as _, Postgres};

const EFFECT: &str = "INSERT INTO ledger (account, amount, msg_id) VALUES ('acc-1', 0, 'm-1')";

#[tokio::test]
async fn plain_sqlx_loses_earlier_writes_if_a_nested_commit_is_dropped() {
    let sandbox = Postgres::fresh(2).await;
    // The proxy runs on this thread, so no response can arrive during a poll.
    let (_proxy, options) = Postgres::proxy_to(&sandbox).await;
    let mut conn = sqlx::PgConnection::connect_with(&options).await.unwrap();
    let mut tx = conn.begin().await.unwrap();
    drop(tx.begin().await.unwrap());
    tx.execute(EFFECT).await.unwrap();
    let nested = tx.begin().await.unwrap();
    assert!(nested.commit().now_or_never().is_none());
    tx.commit().await.unwrap();
    assert_eq!(
        sandbox.ledger_total().await,
        0,
        "sqlx is fixed: require that version, and remove this limit from the guide, the attribute's documentation, \
         the threat model and llms.txt"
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
    let inbox = sandbox.inbox_on(sqlx::PgPool::connect_lazy_with(options));
    let running = inbox.register(give_up::handler()).start().await;
    sandbox.deliver(order("m-1")).await;
    running.stop().await;
    assert_eq!(sandbox.claims("m-1").await, 0);
    assert_eq!(sandbox.dead_letters().await, ["attempts_exhausted"]);
}
