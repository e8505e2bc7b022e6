//! Receives a bank's payment webhooks. Run the README's `curl` command repeatedly, and the payment is booked once.
//!
//! A second handler then sends a receipt. The outbox connects the two, so this needs only SQLite.

#[cfg(test)]
mod tests;

use std::path::Path;
use std::time::Duration;

use inbox_runtime::brokers::webhooks::{HmacHeader, Webhook};
use inbox_runtime::{BoxError, HandlerError, Inbox, SourceConfig, Steps, Tx, inbox_handler};
use sqlx::sqlite::{SqliteConnectOptions, SqliteJournalMode};
use sqlx::{Sqlite, SqlitePool};
use tokio::net::TcpListener;
use tokio::sync::oneshot;
use tokio::time::timeout;

const ADDRESS: &str = "127.0.0.1:3000";

/// To sign another body, run `printf %s "$body" | openssl dgst -sha256 -hmac example-secret`.
const SECRET: &str = "example-secret";

#[derive(serde::Serialize, serde::Deserialize)]
struct Payment {
    account: String,
    cents: i64,
}

/// Books a payment. The id comes from the body, because this bank signs only the body.
#[inbox_handler(
    consumer = "bookings",
    from = "bank",
    id = "payload:/id",
    mode = "stored"
)]
async fn book(payment: Payment, tx: &mut Tx<Sqlite>) -> Result<(), sqlx::Error> {
    sqlx::query("INSERT INTO bookings (account, cents) VALUES (?, ?)")
        .bind(&payment.account)
        .bind(payment.cents)
        .execute(&mut *tx)
        .await?;
    tx.publish("receipts", &payment).local().await?;
    println!("booking {} cents for {}", payment.cents, payment.account);
    Ok(())
}

/// Runs after the booking has committed, so a slow or failing mail service holds up no payment.
#[inbox_handler(consumer = "receipts", from = "receipts")]
async fn send_receipt(payment: Payment, steps: Steps<Sqlite>) -> Result<(), HandlerError> {
    let mail_id: String = steps.run("mail", |key| send_mail(key, &payment)).await?;
    let mut tx = steps.begin().await;
    sqlx::query("INSERT INTO receipts (mail_id) VALUES (?)")
        .bind(mail_id)
        .execute(&mut *tx)
        .await?;
    Ok(())
}

/// Stands in for the client of a mail service.
async fn send_mail(idempotency_key: String, payment: &Payment) -> Result<String, HandlerError> {
    println!("mailing a receipt to {}", payment.account);
    Ok(format!("mail-{idempotency_key}"))
}

/// Serves requests until `shutdown` completes, and then gives the open ones 5 seconds.
async fn serve(listener: TcpListener, router: axum::Router, shutdown: impl Future<Output = ()>) {
    let (stop, stopped) = oneshot::channel::<()>();
    let server = axum::serve(listener, router).with_graceful_shutdown(async { _ = stopped.await });
    let server = tokio::spawn(server.into_future());
    shutdown.await;
    drop(stop);
    // Without a limit, axum would wait forever for a client that has stalled in the middle of its headers.
    let _ = timeout(Duration::from_secs(5), server).await;
}

async fn run(
    pool: &SqlitePool,
    listener: TcpListener,
    shutdown: impl Future<Output = ()>,
) -> Result<(), BoxError> {
    let bank = Webhook::new("/bank", HmacHeader::new("x-signature", SECRET));
    let inbox = Inbox::builder(pool.clone())
        .source("bank", bank.clone())
        .source("receipts", SourceConfig::local())
        .register(book::handler())
        .register(send_receipt::handler())
        // Webhook providers let their users resend an event for up to 30 days.
        .retention(Duration::from_hours(31 * 24))
        .migrate_on_start()
        .build()
        .await?;
    // The server stops first, so that the inbox can still process its last requests.
    inbox
        .run_until(serve(listener, bank.router(), shutdown))
        .await;
    Ok(())
}

async fn open_database(folder: &Path) -> Result<SqlitePool, sqlx::Error> {
    let options = SqliteConnectOptions::new()
        .filename(folder.join("books.db"))
        .create_if_missing(true)
        .journal_mode(SqliteJournalMode::Wal);
    let pool = SqlitePool::connect_with(options).await?;
    // The table deliberately has no unique constraint, so only the inbox prevents a second row.
    sqlx::query("CREATE TABLE bookings (account TEXT, cents INTEGER)")
        .execute(&pool)
        .await?;
    sqlx::query("CREATE TABLE receipts (mail_id TEXT)")
        .execute(&pool)
        .await?;
    Ok(pool)
}

async fn bookings(pool: &SqlitePool) -> Result<Vec<(String, i64)>, sqlx::Error> {
    sqlx::query_as("SELECT account, cents FROM bookings")
        .fetch_all(pool)
        .await
}

#[tokio::main]
async fn main() -> Result<(), BoxError> {
    let folder = tempfile::tempdir()?;
    let pool = open_database(folder.path()).await?;
    let listener = TcpListener::bind(ADDRESS)
        .await
        .map_err(|error| format!("cannot listen on {ADDRESS}: {error}"))?;
    println!(
        "listening on http://{ADDRESS}/bank; run the `curl` command in this example's README twice, then press Ctrl-C"
    );
    run(&pool, listener, inbox_runtime::shutdown_signal()).await?;
    println!("\nbookings: {:?}", bookings(&pool).await?);
    Ok(())
}
