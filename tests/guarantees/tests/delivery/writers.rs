//! The guide's query for the message that wrote a row.

use inbox_guarantees::deployment::Deployment;
use inbox_guarantees::{OrderPlaced, Sandbox, bill, order};
use inbox_runtime::{HandlerError, InboxBuilder, MessageId, Tx, inbox_handler};
use sqlx::Postgres;

const GUIDE: &str = include_str!("../../../../inbox-runtime/docs/runbooks/finding.md");

#[inbox_handler(consumer = "inline", on = "OrderPlaced")]
async fn charge(
    order: OrderPlaced,
    tx: &mut Tx<Postgres>,
    id: MessageId,
) -> Result<(), HandlerError> {
    bill!(Postgres, order, id, tx);
    Ok(())
}

#[inbox_handler(consumer = "stored", on = "Stored", mode = "stored")]
async fn stored(
    order: OrderPlaced,
    tx: &mut Tx<Postgres>,
    id: MessageId,
) -> Result<(), HandlerError> {
    charge(order, tx, id).await
}

#[inbox_handler(consumer = "nested", on = "Nested")]
async fn nested(
    order: OrderPlaced,
    tx: &mut Tx<Postgres>,
    id: MessageId,
) -> Result<(), HandlerError> {
    let mut savepoint = tx.savepoint().await?;
    charge(order, &mut savepoint, id).await?;
    Ok(savepoint.release().await?)
}

/// Runs the guide's query for the row that the message `id` inserted.
async fn writers(sandbox: &Sandbox<Postgres>, id: &str) -> Vec<String> {
    let query = GUIDE
        .split("```sql")
        .find(|it| it.contains("xmin = "))
        .unwrap();
    let query = query.split("```").next().unwrap();
    let query = query.replace("ledger.id = 17", &format!("ledger.msg_id = '{id}'"));
    sandbox
        .texts(&format!("SELECT message_id FROM ({query}) AS found"))
        .await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_row_leads_to_its_message_unless_it_was_written_in_a_savepoint_or_changed() {
    let deployment = Deployment::new("").await;
    let sandbox = &deployment.sandbox;
    // Each kind has more messages than the 16 that the replicas prefetch, so some arrive after the outage.
    let ids = Vec::from_iter((0..40).map(|number| format!("m-{number}")));
    for (id, kind) in ids.iter().zip(["OrderPlaced", "Stored"].iter().cycle()) {
        sandbox.publish(order(id).message_type(*kind));
        sandbox.publish(order(id).message_type(*kind));
    }
    sandbox.publish(order("nested").message_type("Nested"));
    let replica = |inbox: InboxBuilder<Postgres>| {
        inbox
            .source("orders", sandbox.broker.queue("orders"))
            .register(charge::handler())
            .register(stored::handler())
            .register(nested::handler())
    };
    deployment.run("ledger", replica).await;
    assert_eq!(sandbox.ledger_total().await, 41);

    sandbox
        .run("VACUUM FREEZE ledger, inbox_processed_messages")
        .await;
    for id in &ids {
        assert_eq!(writers(sandbox, id).await, [id.as_str()]);
    }
    assert_eq!(writers(sandbox, "nested").await, [""; 0]);
    sandbox
        .run("UPDATE ledger SET amount = 0 WHERE msg_id = 'm-0'")
        .await;
    assert_eq!(writers(sandbox, "m-0").await, [""; 0]);
}
