//! A write that MySQL cannot roll back is not repeated.

use inbox_guarantees::{BuilderExt as _, OrderPlaced, TestDatabase as _, bill, order};
use inbox_runtime::{HandlerError, MessageId, Tx, inbox_handler};
use sqlx::{Executor as _, MySql};

#[inbox_handler(consumer = "billing")]
async fn log_and_fail(
    order: OrderPlaced,
    tx: &mut Tx<MySql>,
    id: MessageId,
) -> Result<(), HandlerError> {
    bill!(MySql, order, id, tx);
    tx.execute("INSERT INTO legacy VALUES (1)").await?;
    match id.as_str() {
        "fails" => Err(HandlerError::new("not yet")),
        "panics" => panic!("as planned"),
        "violates" => Ok(tx
            .execute("INSERT INTO accounts VALUES ('acc-1', 0)")
            .await
            .map(drop)?),
        _ => Ok(()),
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_failure_after_a_write_to_a_table_without_transactions_is_a_dead_letter() {
    for engine in ["MyISAM", "MEMORY"] {
        let sandbox = MySql::fresh(5).await;
        sandbox
            .run(&format!("CREATE TABLE legacy (n INT) ENGINE = {engine}"))
            .await;
        let inbox = sandbox
            .inbox()
            .fast_retries()
            .register(log_and_fail::handler());
        let running = inbox.start().await;
        for id in ["fails", "panics", "violates", "succeeds"] {
            sandbox.deliver(order(id)).await;
        }
        running.stop().await;
        assert_eq!(sandbox.count("legacy").await, 4, "{engine}");
        assert_eq!(sandbox.ledger().await, ["succeeds"]);
        assert_eq!(sandbox.dead_letters().await, ["escaped_writes"; 3]);
    }
}
