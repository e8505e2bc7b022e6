//! The guide's first webhook books a payment once, even if Stripe sends it as two events.

use std::time::Duration;

use inbox_guarantees::TestDatabase as _;
use inbox_runtime::brokers::webhooks::{Stripe, Webhook};
use inbox_runtime::testing::{TestInbox, TestOutcome};
use inbox_runtime::{Envelope, Tx, inbox_handler};
use serde_json::json;
use sqlx::Postgres;

const PAYMENTS: &str = "CREATE TABLE payments (invoice text PRIMARY KEY, cents bigint NOT NULL)";

#[inbox_handler(
    consumer = "payments",
    from = "stripe",
    on = "invoice.paid",
    mode = "stored"
)]
async fn book(event: serde_json::Value, tx: &mut Tx<Postgres>) -> Result<(), sqlx::Error> {
    let invoice = &event["data"]["object"];
    // Stripe can send one payment as two events, which have different ids.
    sqlx::query("INSERT INTO payments VALUES ($1, $2) ON CONFLICT (invoice) DO NOTHING")
        .bind(invoice["id"].as_str())
        .bind(invoice["amount_paid"].as_i64())
        .execute(&mut *tx)
        .await?;
    Ok(())
}

#[test]
fn the_guide_has_this_code() {
    let guide = include_str!("../../../../inbox-runtime/docs/guide/webhooks.md");
    let items = include_str!("stripe_recipe.rs").split("\n\n");
    for item in items.skip(3).take_while(|it| !it.starts_with("#[test]")) {
        assert!(guide.contains(item), "the guide differs from:\n{item}");
    }
}

fn paid(event: &str, invoice: &str, pending_webhooks: u32) -> Envelope {
    let event = json!({
        "id": event,
        "object": "event",
        "api_version": "2025-03-31.basil",
        "created": 1_798_761_600,
        "data": { "object": { "id": invoice, "object": "invoice", "amount_paid": 4200, "status": "paid" } },
        "livemode": false,
        "pending_webhooks": pending_webhooks,
        "request": { "id": null, "idempotency_key": null },
        "type": "invoice.paid",
    });
    Envelope::new(event.to_string())
}

#[tokio::test]
async fn retries_and_second_events_for_an_invoice_book_nothing() {
    let sandbox = Postgres::fresh(4).await;
    sandbox.run(PAYMENTS).await;
    let inbox = TestInbox::start(&sandbox.pool, |inbox| {
        inbox
            .source("stripe", Webhook::new("/stripe", Stripe::new("secret")))
            .register(book::handler())
            .retention(Duration::from_hours(31 * 24))
    })
    .await;

    let events = [("evt_1", "in_1"), ("evt_2", "in_1"), ("evt_3", "in_2")];
    for (pending, expected) in [(2, TestOutcome::Processed), (1, TestOutcome::Duplicate)] {
        let sent = events.map(|(event, invoice)| paid(event, invoice, pending));
        assert_eq!(inbox.deliver_all(sent).await, vec![expected; 3]);
    }
    let select = "SELECT invoice || ' ' || cents FROM payments ORDER BY 1";
    assert_eq!(sandbox.texts(select).await, ["in_1 4200", "in_2 4200"]);
}
