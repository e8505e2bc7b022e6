//! A setting that weakens the durability of acked messages is logged once at startup.

use inbox_guarantees::dispatch::Serve as _;
use inbox_guarantees::{
    BuilderExt as _, EventLog, OrderPlaced, Sandbox, TestDatabase, bill, order,
};
use inbox_runtime::{HandlerError, MessageId, Tx, inbox_handler};
use sqlx::Postgres;

#[inbox_handler(consumer = "billing")]
async fn charge(
    order: OrderPlaced,
    tx: &mut Tx<Postgres>,
    id: MessageId,
) -> Result<(), HandlerError> {
    bill!(Postgres, order, id, tx);
    Ok(())
}

#[tokio::test]
async fn starting_with_asynchronous_commit_warns_once_and_names_the_setting() {
    let (log, _guard) = EventLog::of_thread();
    let told = || {
        let text = log.text();
        let lines = text
            .lines()
            .filter(|line| line.contains("WARN") && line.contains("synchronous_commit"));
        lines.map(str::to_owned).collect::<Vec<_>>()
    };
    let mut sandbox = Postgres::fresh(10).await;
    let billing = |sandbox: &Sandbox<Postgres>| sandbox.inbox().serve(charge::handler());
    billing(&sandbox).build().await.unwrap();
    assert!(
        told().is_empty(),
        "the server's default is no reason to warn: {:?}",
        told()
    );

    sandbox.set("synchronous_commit", "off").await;
    let running = billing(&sandbox).start().await;
    sandbox.broker.publish_copies("orders", order("m-1"), 2);
    sandbox.until_acked().await;
    running.stop().await;
    sandbox.assert_stored_once("m-1").await;
    let told = told();
    assert_eq!(told.len(), 1, "{told:?}");
    assert!(told[0].contains("synchronous_commit = off"), "{told:?}");
}
