//! A waiting message shows why it waits, even if that cost no attempt.

use std::time::Duration;

use inbox_guarantees::{
    BuilderExt as _, OrderPlaced, TestDatabase as _, bill, on_each_database, order,
};
use inbox_runtime::admin::Filter;
use inbox_runtime::{HandlerError, MessageId, Tx, inbox_handler};

fn not_yet() -> Result<(), HandlerError> {
    Err(HandlerError::postpone(
        Duration::from_hours(1),
        "no account yet",
    ))
}

on_each_database!(
    #[inbox_handler(consumer = "billing")]
    async fn parked(_: OrderPlaced, _: &mut Tx<Db>) -> Result<(), HandlerError> {
        not_yet()
    }

    #[inbox_handler(consumer = "invoices", mode = "stored")]
    async fn stored(
        order: OrderPlaced,
        tx: &mut Tx<Db>,
        id: MessageId,
    ) -> Result<(), HandlerError> {
        bill!(Db, order, id, tx);
        not_yet()
    }

    #[tokio::test]
    async fn a_postponed_message_shows_the_reason() {
        let sandbox = Db::fresh(10).await;
        let inbox = sandbox.inbox().fast_polls().register(parked::handler());
        let running = inbox.register(stored::handler()).start().await;
        sandbox.deliver(order("m-1")).await;
        sandbox
            .until_count(2, "inbox_messages WHERE is_retry = 1")
            .await;
        running.stop().await;

        let messages = sandbox.admin().await.messages();
        let waiting = messages.waiting(&Filter::new()).await.unwrap();
        let shown = waiting
            .iter()
            .map(|it| (it.attempts, it.failure.as_deref()));
        assert_eq!(Vec::from_iter(shown), [(0, Some("no account yet")); 2]);
        assert_eq!(sandbox.count("ledger").await, 0);
    }
);
