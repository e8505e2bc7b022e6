//! Processes messages exactly once in your own consumer loop. Run it with `cargo run -p direct`.

use std::collections::VecDeque;

use inbox_runtime::extract::Attempt;
use inbox_runtime::{
    BoxError, Envelope, HandlerError, Inbox, Outcome, ProcessRequest, Tx, inbox_handler,
};
use sqlx::sqlite::{SqliteConnectOptions, SqliteJournalMode};
use sqlx::{Sqlite, SqlitePool};

#[derive(serde::Deserialize)]
struct OrderPlaced {
    amount_cents: i64,
}

#[inbox_handler(consumer = "billing", retry(first_delay = "50ms"))]
async fn charge(
    order: OrderPlaced,
    tx: &mut Tx<Sqlite>,
    attempt: Attempt,
) -> Result<(), HandlerError> {
    sqlx::query("INSERT INTO charges VALUES ($1)")
        .bind(order.amount_cents)
        .execute(&mut *tx)
        .await?;
    if order.amount_cents > 1000 && attempt.0 == 1 {
        return Err("the fraud check timed out".into());
    }
    Ok(())
}

#[tokio::main]
async fn main() -> Result<(), BoxError> {
    let dir = tempfile::tempdir()?;
    let options = SqliteConnectOptions::new()
        .filename(dir.path().join("billing.db"))
        .journal_mode(SqliteJournalMode::Wal)
        .create_if_missing(true);
    let pool = SqlitePool::connect_with(options).await?;
    sqlx::query("CREATE TABLE charges (cents INTEGER)")
        .execute(&pool)
        .await?;

    let inbox = Inbox::builder(pool.clone())
        .register(charge::handler())
        .migrate_on_start()
        .build()
        .await?;

    // A stand-in for your broker's client. Each entry has an id, a payload and a redelivery flag.
    let mut queue = VecDeque::from([
        ("order-1", r#"{"amount_cents":250}"#, false),
        ("order-1", r#"{"amount_cents":250}"#, true),
        ("order-2", r#"{"amount_cents":4000}"#, false),
        ("order-3", "not JSON", false),
    ]);
    while let Some((id, payload, is_redelivered)) = queue.pop_front() {
        let request =
            ProcessRequest::new(Envelope::new(payload).id(id)).redelivered(is_redelivered);
        let outcome = inbox.process(request).await?;
        println!("{id}: {outcome:?}");
        // Every other outcome is final, so you would acknowledge the message.
        if let Outcome::Retry(delay) = outcome {
            tokio::time::sleep(delay).await;
            queue.push_back((id, payload, true));
        }
    }

    let total: i64 = sqlx::query_scalar("SELECT sum(cents) FROM charges")
        .fetch_one(&pool)
        .await?;
    println!("charged {total} cents");
    assert_eq!(total, 4250);
    Ok(())
}
