//! Two handlers that read the same row and then write what they computed from it.

use std::future::ready;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};

use inbox_guarantees::{
    BuilderExt as _, OrderPlaced, TestDatabase, eventually, on_each_server, order,
    with_placeholders,
};
use inbox_runtime::__internal::Handler;
use inbox_runtime::{HandlerError, State, Tx, inbox_handler};

/// How often the balance was read.
type Reads = Arc<AtomicU32>;

async fn both_updates_count<H: Handler<Db: TestDatabase>>(handler: H) {
    let sandbox = H::Db::fresh(8).await;
    let inbox = sandbox.inbox().register(handler).state(Reads::default());
    let running = inbox.fast_retries().start().await;
    for id in ["m-1", "m-2"] {
        sandbox.publish(order(id));
    }
    sandbox.until_acked().await;
    running.stop().await;
    assert_eq!(sandbox.balance("acc-1").await, 200, "an update was lost");
    assert_eq!(sandbox.dead_letters().await, [""; 0]);
}

on_each_server!(
    async fn add(order: &OrderPlaced, tx: &mut Tx<Db>, reads: &Reads) -> sqlx::Result<()> {
        let read = sqlx::query_scalar("SELECT balance FROM accounts WHERE id = 'acc-1'");
        let balance: i64 = read.fetch_one(&mut *tx).await?;
        reads.fetch_add(1, Ordering::SeqCst);
        eventually("both have read", || {
            ready(reads.load(Ordering::SeqCst) >= 2)
        })
        .await;
        let write = with_placeholders::<Db>("UPDATE accounts SET balance = $1 WHERE id = 'acc-1'");
        sqlx::query(write)
            .bind(balance + order.amount)
            .execute(tx)
            .await
            .map(drop)
    }

    // One attempt is enough, because conflicts cost none.
    #[inbox_handler(consumer = "billing", isolation = "repeatable read", max_attempts = 1)]
    async fn careful(
        order: OrderPlaced,
        tx: &mut Tx<Db>,
        State(reads): State<Reads>,
    ) -> Result<(), HandlerError> {
        Ok(add(&order, tx, &reads).await?)
    }

    #[inbox_handler(consumer = "billing", isolation = "repeatable read")]
    async fn careless(
        order: OrderPlaced,
        tx: &mut Tx<Db>,
        State(reads): State<Reads>,
    ) -> Result<(), HandlerError> {
        if add(&order, tx, &reads).await.is_err() {
            let _ = sqlx::query("UPDATE accounts SET balance = balance + 1")
                .execute(tx)
                .await;
        }
        Ok(())
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn repeatable_read_loses_no_update() {
        both_updates_count(careful::handler()).await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn nothing_is_written_after_a_swallowed_conflict() {
        both_updates_count(careless::handler()).await;
    }
);
