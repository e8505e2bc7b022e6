//! An open transaction locks only its own claims.

use std::sync::Arc;

use inbox_guarantees::{BuilderExt as _, OrderPlaced, TestDatabase as _, eventually, order};
use inbox_runtime::{Batch, State, Tx, inbox_handler};
use sqlx::MySql;
use tokio::sync::Semaphore;

/// Holds the transaction of the message `slow` open.
#[derive(Clone)]
struct Gate {
    reached: Arc<Semaphore>,
    opened: Arc<Semaphore>,
}

#[inbox_handler(consumer = "billing", batch(max = 3, linger = "200ms"))]
async fn book(
    orders: Batch<OrderPlaced>,
    tx: &mut Tx<MySql>,
    State(gate): State<Gate>,
) -> sqlx::Result<()> {
    for order in &orders {
        if order.id().as_str() == "slow" {
            gate.reached.add_permits(1);
            drop(gate.opened.acquire().await);
        }
        let insert = sqlx::query("INSERT INTO booked VALUES (?)");
        insert.bind(order.id().as_str()).execute(&mut *tx).await?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_batch_with_a_duplicate_blocks_no_other_claim() {
    let sandbox = MySql::fresh(8).await;
    sandbox.run("CREATE TABLE booked (id VARCHAR(20))").await;
    let [reached, opened] = [0; 2].map(|permits| Arc::new(Semaphore::new(permits)));
    let gate = Gate { reached, opened };
    let inbox = sandbox
        .inbox()
        .state(gate.clone())
        .register(book::handler());
    let running = inbox.start().await;
    sandbox.deliver(order("copy")).await;
    for id in ["slow", "then", "copy"] {
        sandbox.publish(order(id));
    }
    drop(gate.reached.acquire().await);
    sandbox.publish(order("unrelated"));
    eventually("another claim commits", || async {
        sandbox.count("booked").await == 2
    })
    .await;
    gate.opened.add_permits(1);
    sandbox.until_acked().await;
    running.stop().await;
    let booked = sandbox.texts("SELECT id FROM booked ORDER BY id").await;
    assert_eq!(booked, ["copy", "slow", "then", "unrelated"]);
}
