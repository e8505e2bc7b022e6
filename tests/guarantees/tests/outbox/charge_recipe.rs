//! The handler that opens the guide's chapter on the outbox publishes one event for each charge, and no other.

use inbox_guarantees::deployment::Deployment;
use inbox_guarantees::{assert_in_guide, eventually};
use inbox_runtime::testing::message;
use inbox_runtime::{Tx, inbox_handler};
use sqlx::Postgres;

// From outbox.md:

#[derive(serde::Serialize, serde::Deserialize)]
struct Order {
    account: String,
    cents: i64,
}

#[rustfmt::skip]
#[inbox_handler(consumer = "billing")]
async fn charge(order: Order, tx: &mut Tx<Postgres>) -> Result<(), sqlx::Error> {
    sqlx::query("UPDATE accounts SET balance = balance - $1 WHERE id = $2 RETURNING id")
        .bind(order.cents)
        .bind(&order.account)
        .fetch_one(&mut *tx) // if the account does not exist yet, the message is retried
        .await?;
    tx.publish("charges", &order).key(&order.account).message_type("OrderCharged").await?;
    Ok(())
}

// End of the guide's code.

#[test]
fn the_guide_has_this_code() {
    assert_in_guide(include_str!("charge_recipe.rs"));
}

#[tokio::test(flavor = "multi_thread")]
async fn each_event_has_its_charge_even_if_the_order_overtakes_its_account() {
    let deployment = Deployment::new("DELETE FROM accounts WHERE id = 'acc-2'").await;
    let sandbox = &deployment.sandbox;
    let publish = |id: &str, account: &str| {
        let (account, cents) = (account.to_owned(), 100);
        sandbox.publish(message(id, &Order { account, cents }));
    };
    for n in (0..30).chain(0..30) {
        publish(&format!("m-{n}"), "acc-1");
    }
    let replicas = deployment.start(|inbox| {
        inbox
            .source("orders", sandbox.broker.queue("orders"))
            .relay(sandbox.broker.clone())
            .register(charge::handler())
    });
    let replicas = deployment.interrupt("accounts", replicas).await;
    sandbox.until_count(30, "inbox_processed_messages").await;

    // The message that opens this account is still in another queue's backlog.
    publish("early", "acc-2");
    eventually("the early order has run", || async {
        sandbox.claims("early").await + sandbox.attempts("early").await > 0
    })
    .await;
    sandbox
        .run("INSERT INTO accounts VALUES ('acc-2', 0)")
        .await;
    let sent = "inbox_outbox WHERE status = 'sent'";
    sandbox.until_count(31, sent).await;
    for replica in replicas {
        replica.stop().await;
    }

    assert_eq!(sandbox.count("inbox_outbox").await, 31);
    assert_eq!(sandbox.balance("acc-1").await, -3000);
    assert_eq!(sandbox.balance("acc-2").await, -100);
}
