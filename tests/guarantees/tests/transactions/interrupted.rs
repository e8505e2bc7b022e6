//! A handler that gives up on a call of sqlx's transaction API, as a timeout does, and then continues.

use std::collections::HashSet;
use std::sync::{Arc, Mutex};

use futures_util::FutureExt as _;
use inbox_guarantees::{
    BuilderExt as _, OrderPlaced, Sandbox, TestDatabase, on_each_database, order,
};
use inbox_runtime::admin::Filter;
use inbox_runtime::{
    Batch, HandlerError, Inbox, InboxBuilder, MessageId, State, Tx, inbox_handler,
};
use sqlx::postgres::PgPoolOptions;
use sqlx::{AssertSqlSafe, Connection as _, Executor as _, PgConnection, Postgres};

use super::pooler::through_pooler;

/// Each is the id of a message, whose first run interrupts that call.
const CALLS: [&str; 10] = [
    "begin",
    "begin twice",
    "begin_with",
    "nested begin",
    "nested begin_with",
    "commit",
    "rollback",
    "savepoint",
    "release",
    "as_sqlx",
];

/// The messages that have run before. A run that loses its connection does not count as an attempt.
type Seen = Arc<Mutex<HashSet<String>>>;

const BEGIN: sqlx::SqlStr = sqlx::SqlStr::from_static("BEGIN");

fn insert(entry: &str) -> sqlx::RawSql {
    sqlx::raw_sql(AssertSqlSafe(format!(
        "INSERT INTO ledger (account, amount, msg_id) VALUES ('acc-1', 0, '{entry}')"
    )))
}

/// Sends one call, and drops it before its response arrives.
async fn interrupt<Db: TestDatabase>(call: &str, tx: &mut Tx<Db>) -> sqlx::Result<()> {
    let conn: &mut Db::Connection = tx;
    match call {
        "begin" => drop(conn.begin().now_or_never()),
        "begin twice" => (0..2).for_each(|_| drop(conn.begin().now_or_never())),
        "begin_with" => drop(conn.begin_with(BEGIN).await),
        "nested begin" => {
            let mut outer = conn.begin().await?;
            drop(outer.begin().now_or_never());
            drop(outer.commit().await);
        }
        // Unlike a dropped call, whose response may already be there, this always rolls back one level too many.
        "nested begin_with" => {
            let mut outer = conn.begin().await?;
            drop(outer.begin_with(BEGIN).await);
            drop(outer.commit().await);
        }
        "commit" => drop(conn.begin().await?.commit().now_or_never()),
        "rollback" => drop(conn.begin().await?.rollback().now_or_never()),
        "savepoint" => drop(tx.savepoint().now_or_never()),
        "release" => drop(tx.savepoint().await?.release().now_or_never()),
        _ => drop(tx.as_sqlx().now_or_never()),
    }
    Ok(())
}

async fn assert_each_effect_once<Db: TestDatabase>(sandbox: &Sandbox<Db>, inbox: InboxBuilder<Db>) {
    let inbox = inbox.state(Seen::default());
    let running = inbox.fast_retries().fast_polls().start().await;
    for call in CALLS {
        sandbox.deliver(order(call)).await;
    }
    sandbox.until_count(0, "inbox_messages").await;
    running.stop().await;
    assert_eq!(sandbox.dead_letter_texts().await, [""; 0]);
    for call in CALLS {
        for part in ["before", "after", "in a repository"] {
            let entry = format!("{call}: {part}");
            assert_eq!(sandbox.ledger_rows(&entry).await, 1, "{entry}");
        }
    }
}

on_each_database!(
    #[inbox_handler(consumer = "billing", timeout = "5s")]
    pub(super) async fn charge(
        _order: OrderPlaced,
        tx: &mut Tx<Db>,
        id: MessageId,
        State(seen): State<Seen>,
    ) -> Result<(), HandlerError> {
        let call = id.as_str();
        if call == "release" {
            // This savepoint stays on the server, and has the same name as the next one.
            drop(tx.savepoint().await?);
        }
        (&mut **tx)
            .execute(insert(&format!("{call}: before")))
            .await?;
        if seen.lock().unwrap().insert(call.to_owned()) {
            interrupt(call, tx).await?;
        }
        (&mut **tx)
            .execute(insert(&format!("{call}: after")))
            .await?;
        let mut own = (**tx).begin().await?;
        own.execute(insert(&format!("{call}: in a repository")))
            .await?;
        Ok(own.commit().await?)
    }

    #[tokio::test]
    async fn each_write_takes_effect_once() {
        let sandbox = Db::fresh(10).await;
        assert_each_effect_once(&sandbox, sandbox.inbox().register(charge::handler())).await;
    }
);

fn behind_pooler(sandbox: &Sandbox<Postgres>) -> InboxBuilder<Postgres> {
    let pool = PgPoolOptions::new().connect_lazy_with(through_pooler(sandbox));
    let inbox = Inbox::builder(pool).behind_transaction_pooler();
    inbox.source("orders", sandbox.broker.queue("orders"))
}

#[tokio::test]
async fn each_write_takes_effect_once_behind_a_pooler() {
    let sandbox = Postgres::fresh(10).await;
    let inbox = behind_pooler(&sandbox).register(postgres::charge::handler());
    assert_each_effect_once(&sandbox, inbox).await;
}

/// Ignores so many errors of `begin` that sqlx ends the transaction.
async fn exhaust(conn: &mut PgConnection) {
    drop(conn.begin_with(BEGIN).await);
    for _ in 0..40 {
        drop(conn.begin().await);
    }
}

#[inbox_handler(consumer = "billing", timeout = "5s")]
async fn persist(
    _order: OrderPlaced,
    tx: &mut Tx<Postgres>,
    id: MessageId,
) -> Result<(), HandlerError> {
    exhaust(tx).await;
    (&mut **tx).execute(insert(id.as_str())).await?;
    match id.as_str() {
        "ok" => Ok(()),
        "error" => Err(HandlerError::new("too late")),
        "timeout" => std::future::pending().await,
        _ => panic!("too late"),
    }
}

#[inbox_handler(consumer = "billing", batch(max = 4, linger = "5s"))]
async fn persist_all(
    orders: Batch<OrderPlaced>,
    tx: &mut Tx<Postgres>,
) -> Result<(), HandlerError> {
    exhaust(tx).await;
    for order in &orders {
        (&mut **tx).execute(insert(order.id().as_str())).await?;
    }
    Ok(())
}

#[tokio::test]
async fn a_message_whose_writes_may_have_escaped_behind_a_pooler_runs_again_only_by_force() {
    for handler in [persist_all::handler(), persist::handler()] {
        let sandbox = Postgres::fresh(10).await;
        let ids = ["error", "ok", "panic", "timeout"];
        ids.iter().for_each(|id| sandbox.publish(order(id)));
        let inbox = behind_pooler(&sandbox).register(handler.max_attempts(2));
        let running = inbox.fast_retries().fast_polls().start().await;
        sandbox.until_acked().await;
        let letters = sandbox.admin().await.dead_letters();
        let all = Filter::new().all_consumers();
        letters.replay_all(&all, drop).await.unwrap();
        sandbox.until_count(0, "inbox_messages").await;
        running.stop().await;
        let mut ledger = sandbox.ledger().await;
        ledger.sort();
        assert_eq!(ledger, ids);
        assert_eq!(sandbox.dead_letters().await, ["escaped_writes"; 4]);

        let first = sandbox.number("SELECT min(id) FROM inbox_dead_letters");
        letters.force_replay(first.await).await.unwrap();
        assert_eq!(sandbox.count("inbox_messages").await, 1);
    }
}

#[inbox_handler(consumer = "billing", max_attempts = 1)]
async fn ignore_errors(_order: OrderPlaced, tx: &mut Tx<Postgres>) -> Result<(), HandlerError> {
    // This savepoint stays on the server, and has the same name as the next one.
    drop(tx.savepoint().await?);
    tx.execute(insert("m-1")).await?;
    drop(tx.execute("SELECT 1 / 0").await);
    drop(tx.savepoint().await);
    Ok(())
}

#[tokio::test]
async fn a_failed_savepoint_does_not_revive_an_aborted_transaction_without_its_writes() {
    let sandbox = Postgres::fresh(10).await;
    let running = sandbox
        .inbox()
        .register(ignore_errors::handler())
        .start()
        .await;
    sandbox.deliver(order("m-1")).await;
    running.stop().await;
    assert_eq!(sandbox.claims("m-1").await, 0);
    assert_eq!(sandbox.dead_letters().await.len(), 1);
}
