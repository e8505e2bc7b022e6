//! The guide's first webhook books a payment once, even if Stripe sends it as two events.

use std::time::{Duration, UNIX_EPOCH};

use hmac::{Hmac, KeyInit as _, Mac as _};
use inbox_guarantees::deployment::Deployment;
use inbox_guarantees::http::Client;
use inbox_guarantees::{TestDatabase as _, assert_in_guide, eventually};
use inbox_runtime::brokers::webhooks::{Stripe, Webhook};
use inbox_runtime::testing::{TestInbox, TestOutcome};
use inbox_runtime::{Envelope, Tx, inbox_handler};
use serde_json::json;
use sha2::Sha256;
use sqlx::Postgres;
use tokio::net::TcpListener;
use tokio::task::JoinSet;

// From ../reference/webhooks.md:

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

// End of the guide's code.

#[test]
fn the_guide_has_this_code() {
    assert_in_guide(include_str!("stripe_recipe.rs"));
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

mod slow {
    use super::*;

    /// Sends an event as Stripe does, until it gets a 200.
    async fn send(url: String, event: Envelope) {
        let (client, body) = (Client::default(), str::from_utf8(&event.payload).unwrap());
        eventually("the event is accepted", || async {
            let time = UNIX_EPOCH.elapsed().unwrap().as_secs();
            let mac = Hmac::<Sha256>::new_from_slice(b"secret").unwrap();
            let mac = mac.chain_update(format!("{time}.{body}")).finalize();
            let signature = format!("t={time},v1={}", hex::encode(mac.into_bytes()));
            let headers = [("stripe-signature", signature.as_str())];
            client.post(&url, &headers, body.to_owned()).await.status == 200
        })
        .await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn two_events_for_an_invoice_that_reach_two_replicas_around_an_outage_are_one_payment() {
        let deployment = Deployment::new(PAYMENTS).await;
        let mut routers = Vec::new();
        let replicas = deployment.start(|inbox| {
            let stripe = Webhook::new("/stripe", Stripe::new("secret"));
            routers.push(stripe.router());
            inbox
                .source("stripe", stripe)
                .register(book::handler())
                .retention(Duration::from_hours(31 * 24))
        });
        let replicas = replicas.await;
        let mut requests = Vec::new();
        for (replica, router) in (0..).zip(routers) {
            let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
            let url = format!("http://{}/stripe", listener.local_addr().unwrap());
            tokio::spawn(axum::serve(listener, router).into_future());
            for n in 0..15 {
                // The first event reaches both replicas. The second has a different id for each.
                for event in [format!("evt_{n}"), format!("evt_{n}_{replica}")] {
                    requests.push(send(url.clone(), paid(&event, &format!("in_{n}"), replica)));
                }
            }
        }
        let burst = async { JoinSet::from_iter(requests) };
        deployment
            .interrupt("payments", burst)
            .await
            .join_all()
            .await;
        deployment.finish(replicas).await;

        let sandbox = &deployment.sandbox;
        assert_eq!(
            sandbox.number("SELECT sum(cents) FROM payments").await,
            15 * 4200
        );
        assert_eq!(sandbox.dead_letters().await, [""; 0]);
    }
}
