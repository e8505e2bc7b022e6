//! Concurrent copies of a message: one is processed, and none deadlocks.

use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use inbox_guarantees::dispatch::Serve as _;
use inbox_guarantees::{
    BuilderExt as _, OrderPlaced, Running, TestDatabase, bill, order, with_placeholders,
};
use inbox_runtime::adapter::Disposition;
use inbox_runtime::config::RetryPolicy;
use inbox_runtime::{HandlerError, MessageId, State, Tx, inbox_handler};
use sqlx::Postgres;

#[derive(Clone, Default)]
struct Entered(Arc<AtomicU32>);

fn retry() -> RetryPolicy {
    RetryPolicy::default().first_delay(Duration::from_millis(50))
}

/// The first run fails after 200 ms.
#[inbox_handler(consumer = "billing")]
async fn fail_first(
    order: OrderPlaced,
    tx: &mut Tx<Postgres>,
    id: MessageId,
    State(entered): State<Entered>,
) -> Result<(), HandlerError> {
    let first = entered.0.fetch_add(1, Ordering::SeqCst) == 0;
    bill!(Postgres, order, id, tx);
    if first {
        tokio::time::sleep(Duration::from_millis(200)).await;
        return Err("the first one fails".into());
    }
    Ok(())
}

#[inbox_handler(consumer = "billing")]
async fn charge(
    order: OrderPlaced,
    tx: &mut Tx<Postgres>,
    id: MessageId,
) -> Result<(), HandlerError> {
    bill!(Postgres, order, id, tx);
    Ok(())
}

/// A second consumer of the same messages, which does not change acc-1.
#[inbox_handler(consumer = "notifications")]
async fn notify(
    _order: OrderPlaced,
    tx: &mut Tx<Postgres>,
    id: MessageId,
) -> Result<(), HandlerError> {
    sqlx::query::<Postgres>(with_placeholders::<Postgres>(
        "INSERT INTO ledger (account, amount, msg_id) VALUES ('acc-2', 0, $1)",
    ))
    .bind(id.as_str())
    .execute(&mut *tx)
    .await?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn when_the_first_copy_fails_exactly_one_other_is_processed() {
    let sandbox = Postgres::fresh(10).await;
    let entered = Entered::default();
    let inbox = sandbox
        .inbox()
        .serve(fail_first::handler())
        .state(entered.clone())
        .retry(retry())
        .concurrency(8)
        .prefetch(16)
        .build()
        .await
        .unwrap();
    sandbox.broker.publish_copies("orders", order("m-1"), 8);
    let monitor = inbox.monitor();
    let running = Running::start(inbox);
    sandbox.until_acked().await;
    running.stop().await;

    sandbox.assert_stored_once("m-1").await;
    assert_eq!(
        entered.0.load(Ordering::SeqCst),
        2,
        "the failed one and one other"
    );
    let settled = sandbox.broker.settled();
    let verdicts: Vec<_> = settled.iter().map(|s| s.disposition).collect();
    assert_eq!(verdicts, [Disposition::Ack; 8], "{settled:?}");
    let counts = monitor.total();
    assert_eq!(
        (counts.failures, counts.processed, counts.duplicates),
        (1, 1, 7),
        "the retry of the failed copy is a duplicate: {counts:?}"
    );
    assert_eq!(
        sandbox.attempts("m-1").await,
        0,
        "success forgets the failure"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn crossed_copies_for_two_consumers_never_wait_for_each_other() {
    let sandbox = Postgres::fresh(10).await;
    let inbox = sandbox
        .inbox()
        .source("again", sandbox.broker.queue("again"))
        .shared_id_space(["orders", "again"])
        .serve(charge::handler())
        .serve(notify::handler())
        .concurrency(2)
        .prefetch(64)
        .build()
        .await
        .unwrap();
    for _ in 0..50 {
        for (queue, id) in [
            ("orders", "a"),
            ("again", "b"),
            ("orders", "b"),
            ("again", "a"),
        ] {
            sandbox.broker.publish(queue, order(id));
        }
    }
    let running = Running::start(inbox);
    sandbox.until_acked().await;
    running.stop().await;
    for id in ["a", "b"] {
        assert_eq!(sandbox.ledger_rows(id).await, 2, "one per consumer");
        assert_eq!(sandbox.claims(id).await, 2);
    }
    assert_eq!(sandbox.balance("acc-1").await, 200);
    assert_eq!(sandbox.broker.settled().len(), 200);
}

#[tokio::test(flavor = "multi_thread")]
async fn hundreds_of_copies_of_a_few_messages_are_all_settled_once() {
    let sandbox = Postgres::fresh(10).await;
    let inbox = sandbox
        .inbox()
        .serve(charge::handler())
        .concurrency(4)
        .prefetch(500)
        .build()
        .await
        .unwrap();
    for id in ["m-1", "m-2", "m-3"] {
        sandbox.broker.publish_copies("orders", order(id), 150);
    }
    sandbox.broker.shuffle("orders", 7);
    let running = Running::start(inbox);
    sandbox.until_acked().await;
    running.stop().await;
    for id in ["m-1", "m-2", "m-3"] {
        sandbox.assert_stored_once(id).await;
    }
    let settled = sandbox.broker.settled();
    assert_eq!(settled.len(), 450);
    assert!(
        settled
            .iter()
            .all(|s| s.disposition == Disposition::Ack && s.delivery == 1)
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn copies_in_flight_in_two_inboxes_are_processed_once() {
    // Like two processes, two inboxes do not know each other's messages in flight. Only the claim deduplicates.
    let sandbox = Postgres::fresh(10).await;
    for number in 0..30 {
        sandbox
            .broker
            .publish_copies("orders", order(&format!("m-{number}")), 4);
    }
    let mut running = Vec::new();
    for _ in 0..2 {
        let inbox = sandbox.inbox().serve(charge::handler()).concurrency(4);
        running.push(inbox.start().await);
    }
    sandbox.until_acked().await;
    for inbox in running {
        inbox.stop().await;
    }
    for number in 0..30 {
        sandbox.assert_stored_once(&format!("m-{number}")).await;
    }
    assert_eq!(sandbox.balance("acc-1").await, 3000);
    assert!(sandbox.dead_letters().await.is_empty());
}
