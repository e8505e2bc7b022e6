//! Webhooks signed by the senders' own libraries (`tests/guarantees/senders`). Each is sent twice.

use std::time::Duration;

use inbox_guarantees::{BuilderExt as _, TestDatabase as _};
use inbox_runtime::brokers::webhooks::{GitHub, Scheme, StandardWebhooks, Stripe, Webhook};
use inbox_runtime::{Envelope, MessageId, SourceConfig, Tx, inbox_handler};
use serde::de::IgnoredAny;
use sqlx::Postgres;
use tokio::net::TcpListener;
use tokio::process::Command;

/// Standard Webhooks decodes this secret. The other schemes use it verbatim.
const SECRET: &str = "whsec_b25seSBmb3IgdGhlIHRlc3RzIG9mIHNlbmRlcnM/Pz8=";

const INSTALL: &str =
    "`tests/run --extended` installs node and the libraries of tests/guarantees/senders";

/// Id, type and body.
type Hook = (String, String, String);

#[inbox_handler(consumer = "archive")]
async fn archive(
    _body: IgnoredAny,
    tx: &mut Tx<Postgres>,
    id: MessageId,
    envelope: Envelope,
) -> sqlx::Result<()> {
    sqlx::query("INSERT INTO archive VALUES ($1, $2, convert_from($3, 'UTF8'))")
        .bind(id.as_str())
        .bind(&envelope.message_type)
        .bind(&envelope.payload[..])
        .execute(tx)
        .await?;
    Ok(())
}

async fn send(sender: &str, url: &str) -> Vec<Hook> {
    let script = concat!(env!("CARGO_MANIFEST_DIR"), "/senders/send.mjs");
    let node = Command::new("node")
        .args([script, sender, url, SECRET])
        .output();
    let output = node.await.expect(INSTALL);
    let errors = String::from_utf8_lossy(&output.stderr);
    assert!(!errors.contains("MODULE_NOT_FOUND"), "{INSTALL}\n{errors}");
    assert!(output.status.success(), "{errors}");
    let hooks = serde_json::Deserializer::from_slice(&output.stdout).into_iter();
    hooks.map(Result::unwrap).collect()
}

async fn assert_one_row_each(sender: &str, scheme: impl Scheme, count: usize) {
    let sandbox = Postgres::fresh(6).await;
    let table = "CREATE TABLE archive (id text, type text, body text)";
    sandbox.run(table).await;
    let hook = Webhook::new("/hook", scheme);
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("http://{}/hook", listener.local_addr().unwrap());
    tokio::spawn(axum::serve(listener, hook.router()).into_future());
    let inbox = sandbox
        .builder()
        .source(
            sender,
            SourceConfig::new(hook).redelivery_window(Duration::from_secs(3600)),
        )
        .register(archive::handler());
    let running = inbox.start().await;

    let mut sent = send(sender, &url).await;
    running.stop().await;

    let rows = sqlx::query_as("SELECT id, type, body FROM archive");
    let mut rows: Vec<Hook> = rows.fetch_all(&sandbox.pool).await.unwrap();
    assert_eq!((sent.len(), rows.len()), (count, count));
    sent.sort();
    rows.sort();
    for ((id, message_type, body), row) in sent.into_iter().zip(rows) {
        assert_eq!(row, (format!("{sender}/{id}"), message_type, body));
    }
}

#[tokio::test]
async fn a_github_example_makes_one_row() {
    assert_one_row_each("github", GitHub::new(SECRET), 71).await;
}

#[tokio::test]
async fn a_github_example_sent_as_a_form_makes_one_row() {
    assert_one_row_each("github-form", GitHub::new(SECRET), 72).await;
}

#[tokio::test]
async fn a_webhook_signed_by_the_stripe_library_creates_one_row() {
    assert_one_row_each("stripe", Stripe::new(SECRET), 12).await;
}

#[tokio::test]
async fn a_webhook_signed_by_the_standard_webhooks_library_creates_one_row() {
    assert_one_row_each("standard", StandardWebhooks::new(SECRET), 12).await;
}
