//! Delivers three orders six times in total, and charges each of them once.
//!
//! Run it with `cargo run --example quickstart`, or copy this file to `src/main.rs` in a crate with these dependencies:
//!
//! ```toml
//! [dependencies]
//! # `testing` provides the in-memory broker. A service enables its own broker instead, such as `rabbitmq`.
//! inbox-runtime = { version = "0.1", default-features = false, features = ["sqlite", "testing"] }
//! serde = { version = "1", features = ["derive"] }
//! sqlx = { version = "0.9", features = ["runtime-tokio", "sqlite"] }
//! tempfile = "3"
//! tokio = { version = "1", features = ["macros", "rt-multi-thread"] }
//! tracing-subscriber = { version = "0.3", features = ["env-filter"] }
//! ```
//!
//! Until version 0.1 is on crates.io, replace `version = "0.1"` with `git = "REPOSITORY_URL"`, using the URL that you
//! clone the repository from, or with the path to your clone, such as `path = "../inbox/inbox-runtime"`.

use inbox_runtime::brokers::memory::{LostAck, MemoryBroker};
use inbox_runtime::{BoxError, Envelope, HandlerError, Inbox, Tx, inbox_handler};
use sqlx::sqlite::{SqliteConnectOptions, SqliteJournalMode};
use sqlx::{Sqlite, SqlitePool};

/// The message, decoded from JSON.
#[derive(serde::Deserialize)]
struct OrderPlaced {
    account: String,
    cents: i64,
}

/// Charges an order.
///
/// The inbox has already recorded the message's id in `tx`. If the handler returns `Ok`, the id and the charge commit
/// together, and the consumer `billing` skips later copies. If it returns an error, both are rolled back.
#[inbox_handler(consumer = "billing")]
async fn charge(order: OrderPlaced, tx: &mut Tx<Sqlite>) -> Result<(), HandlerError> {
    sqlx::query("INSERT INTO charges (account, cents) VALUES (?, ?)")
        .bind(&order.account)
        .bind(order.cents)
        .execute(&mut *tx)
        .await?;
    Ok(())
}

#[tokio::main]
async fn main() -> Result<(), BoxError> {
    // The inbox reports a handler's errors through `tracing`.
    tracing_subscriber::fmt().with_env_filter("warn").init();

    let directory = tempfile::tempdir()?;
    let options = SqliteConnectOptions::new()
        .filename(directory.path().join("billing.db"))
        .journal_mode(SqliteJournalMode::Wal)
        .create_if_missing(true);
    let pool = SqlitePool::connect_with(options).await?;
    // The table has no unique key, so only the inbox prevents a second charge.
    sqlx::query("CREATE TABLE charges (account TEXT NOT NULL, cents INTEGER NOT NULL)")
        .execute(&pool)
        .await?;

    let broker = MemoryBroker::new();
    send_orders(&broker);

    let inbox = Inbox::builder(pool.clone())
        .source("orders", broker.queue("orders"))
        .register(charge::handler())
        .migrate_on_start() // creates the inbox's own tables
        .build()
        .await?;
    // A service would run until `inbox_runtime::shutdown_signal()`.
    inbox.run_until(broker.until_idle()).await;

    let deliveries = broker.settled().len();
    let (charges, cents): (i64, i64) = sqlx::query_as("SELECT count(*), sum(cents) FROM charges")
        .fetch_one(&pool)
        .await?;
    println!("{deliveries} deliveries caused {charges} charges, of {cents} cents in total.");
    assert_eq!(charges, 3);
    assert_eq!(cents, 1000 + 250 + 40);
    Ok(())
}

/// Stands in for a producer. The inbox recognizes a duplicate by the id that the producer gave it.
fn send_orders(broker: &MemoryBroker) {
    let first = Envelope::new(r#"{"account": "ada", "cents": 1000}"#).id("order-1");
    broker.publish("orders", first);

    // The producer gets no confirmation for this order, and sends it three times.
    let second = Envelope::new(r#"{"account": "grace", "cents": 250}"#).id("order-2");
    broker.publish_copies("orders", second, 3);

    // The first acknowledgment of this order is lost, so the broker delivers it again.
    let third = Envelope::new(r#"{"account": "alan", "cents": 40}"#).id("order-3");
    broker.lose_ack("orders", "order-3", 1, LostAck::Silent);
    broker.publish("orders", third);
}
