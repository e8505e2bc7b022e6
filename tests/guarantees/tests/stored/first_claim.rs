//! The first claim of a stored message reads no history. It must still notice one from before the message was stored.

use inbox_guarantees::{
    BuilderExt as _, OrderPlaced, TestDatabase as _, bill, on_each_database, order,
};
use inbox_runtime::extract::Attempt;
use inbox_runtime::{HandlerError, MessageId, Tx, inbox_handler};

on_each_database!(
    /// Bills the number of the attempt.
    #[inbox_handler(consumer = "billing", mode = "stored", max_attempts = 5)]
    async fn charge(
        mut order: OrderPlaced,
        tx: &mut Tx<Db>,
        id: MessageId,
        attempt: Attempt,
    ) -> Result<(), HandlerError> {
        order.amount = attempt.0.into();
        bill!(Db, order, id, tx);
        Ok(())
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn the_attempts_of_an_inline_version_still_count() {
        let sandbox = Db::fresh(8).await;
        let failed = "INSERT INTO inbox_attempts (message_id, consumer_name, attempts, last_failure) \
            VALUES ('failed', 'billing', 2, 'no'), ('exhausted', 'billing', 5, 'no'), ('new', 'audit', 4, 'no')";
        sandbox.run(failed).await;
        for id in ["new", "failed", "exhausted"] {
            sandbox.publish(order(id));
        }
        let running = sandbox.inbox().register(charge::handler()).start().await;
        sandbox
            .until_count(3, "inbox_messages WHERE status IN ('done', 'dead')")
            .await;
        running.stop().await;

        sandbox
            .assert_stored_exactly(["new", "failed"].map(String::from))
            .await;
        assert_eq!(sandbox.balance("acc-1").await, 1 + 3);
        assert_eq!(sandbox.dead_letters().await, ["attempts_exhausted"]);
        assert_eq!(sandbox.attempts("failed").await, 0);
    }
);
