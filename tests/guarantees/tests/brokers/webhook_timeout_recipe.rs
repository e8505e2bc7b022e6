//! The guide's recipe for a timeout, which never overtakes a webhook's request that was answered before it was due.

use std::time::Duration;

use inbox_guarantees::http::Client;
use inbox_guarantees::{BuilderExt as _, TestDatabase as _, assert_in_guide};
use inbox_runtime::brokers::webhooks::Webhook;
use inbox_runtime::outbox::Publish as _;
use inbox_runtime::{InboxBuilder, SourceConfig, Tx, inbox_handler};
use sqlx::Postgres;

// From outbox.md:

const CLAIMS: &str = "CREATE TABLE claims (id bigint PRIMARY KEY, status text)";

#[derive(serde::Serialize, serde::Deserialize)]
struct Claim {
    claim: i64,
}

/// Opens a claim, which lapses unless its documents arrive within 14 days.
async fn open(claim: i64, tx: &mut sqlx::Transaction<'_, Postgres>) -> sqlx::Result<()> {
    let insert = sqlx::query("INSERT INTO claims VALUES ($1, 'open')");
    insert.bind(claim).execute(&mut **tx).await?;
    tx.publish("documents", &Claim { claim })
        .local()
        .key(claim.to_string())
        .delay(Duration::from_hours(14 * 24))
        .await?;
    Ok(())
}

#[inbox_handler(
    consumer = "documents",
    from = "scanner",
    mode = "stored",
    order_by = "payload:/claim"
)]
async fn receive(documents: Claim, tx: &mut Tx<Postgres>) -> sqlx::Result<()> {
    close(documents.claim, "documented", tx).await
}

#[inbox_handler(
    consumer = "documents",
    from = "documents",
    mode = "stored",
    order_by = "key"
)]
async fn lapse(due: Claim, tx: &mut Tx<Postgres>) -> sqlx::Result<()> {
    close(due.claim, "lapsed", tx).await
}

async fn close(claim: i64, status: &str, tx: &mut Tx<Postgres>) -> sqlx::Result<()> {
    let update = sqlx::query("UPDATE claims SET status = $2 WHERE id = $1 AND status = 'open'");
    update.bind(claim).bind(status).execute(tx).await?;
    Ok(())
}

fn configure(inbox: InboxBuilder<Postgres>, scanner: SourceConfig) -> InboxBuilder<Postgres> {
    inbox
        .source("scanner", scanner.id_scope("scanner").unordered())
        .source("documents", SourceConfig::local())
        .register(receive::handler())
        .register(lapse::handler())
        .retention(Duration::from_hours(31 * 24)) // a webhook can be resent for 30 days
}

// End of the guide's code.

#[tokio::test(flavor = "multi_thread")]
async fn documents_that_arrive_in_time_win_during_a_pause_and_while_their_handler_fails() {
    assert_in_guide(include_str!("webhook_timeout_recipe.rs"));
    for is_paused in [true, false] {
        let (sandbox, client, mut replicas) =
            (Postgres::fresh(4).await, Client::default(), Vec::new());
        sandbox.run(CLAIMS).await;
        for _ in 0..2 {
            let (webhook, listener) = (
                Webhook::unverified("/"),
                tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap(),
            );
            let url = format!("http://{}/", listener.local_addr().unwrap());
            tokio::spawn(axum::serve(listener, webhook.router()).into_future());
            let inbox = inbox_runtime::Inbox::builder(sandbox.another_pool(10).await).fast_polls();
            let running = configure(inbox, SourceConfig::new(webhook).id("payload:/id"))
                .start()
                .await;
            running.until_ready().await;
            replicas.push((running, url));
        }
        let (admin, mut tx) = (sandbox.admin().await, sandbox.pool.begin().await.unwrap());
        for claim in 0..10 {
            open(claim, &mut tx).await.unwrap();
        }
        tx.commit().await.unwrap();
        match is_paused {
            true => _ = admin.pause("documents").await.unwrap(),
            false => {
                sandbox
                    .run("ALTER TABLE claims ADD CONSTRAINT broken CHECK (status <> 'documented')")
                    .await
            }
        }
        for claim in 0..8 {
            let body = format!(r#"{{"id":"scan-{claim}","claim":{claim}}}"#);
            assert_eq!(
                client.post(&replicas[claim % 2].1, &[], body).await.status,
                200
            );
        }
        sandbox
            .run("UPDATE inbox_outbox SET next_attempt_at = now()")
            .await;
        sandbox.until_count(18, "inbox_messages").await;
        sandbox
            .run("ALTER TABLE claims DROP CONSTRAINT IF EXISTS broken")
            .await;
        admin.resume("documents").await.unwrap();
        sandbox
            .until_count(18, "inbox_messages WHERE status = 'done'")
            .await;
        for (running, _) in replicas {
            running.stop().await;
        }
        let statuses = sandbox.texts("SELECT status FROM claims ORDER BY id").await;
        assert_eq!(
            statuses,
            [["documented"; 8].as_slice(), &["lapsed"; 2]].concat(),
            "paused: {is_paused}"
        );
    }
}
