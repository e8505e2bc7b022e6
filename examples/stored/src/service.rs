//! The parts that a real service needs: the message, the handler and the builder.

use std::time::Duration;

use inbox_runtime::{HandlerError, Inbox, InboxBuilder, SourceConfig, State, Tx, inbox_handler};
use sqlx::{Sqlite, SqlitePool};

/// The time to render an invoice. The message is already acked, so with a longer `timeout` this could be minutes.
pub(crate) const RENDERING: Duration = Duration::from_millis(120);

/// The tax rate of each country, in percent. The releases of this service differ only in these rates.
pub(crate) type Rates = &'static [(&'static str, i64)];

#[derive(serde::Deserialize)]
struct Order {
    customer: String,
    number: i64,
    country: String,
    net: i64,
}

/// Writes each customer's invoices in the order in which the messages arrived.
#[inbox_handler(consumer = "invoices", mode = "stored", order_by = "payload:/customer")]
async fn invoice(
    order: Order,
    tx: &mut Tx<Sqlite>,
    State(rates): State<Rates>,
) -> Result<(), HandlerError> {
    let Some((_, percent)) = rates.iter().find(|(country, _)| *country == order.country) else {
        return Err(HandlerError::reject(format!(
            "no tax rate for {}",
            order.country
        )));
    };
    // A rerun does not undo the first run, so bill only the difference.
    sqlx::query(
        "INSERT INTO invoices (customer, number, amount)
         SELECT ?1, ?2, ?3 - coalesce(sum(amount), 0) FROM invoices WHERE customer = ?1 AND number = ?2",
    )
    .bind(&order.customer)
    .bind(order.number)
    .bind(order.net * (100 + percent) / 100)
    .execute(&mut *tx)
    .await?;
    tokio::time::sleep(RENDERING).await;
    Ok(())
}

/// Configures the service with these rates. Without a source, it processes only messages that are already stored.
pub(crate) fn release(pool: &SqlitePool, rates: Rates) -> InboxBuilder<Sqlite> {
    Inbox::builder(pool.clone())
        .register(invoice::handler())
        .state(rates)
        // The time after which another process takes over a crashed process's message. Defaults to 30 seconds.
        .lease(Duration::from_secs(1))
}

/// Returns a release that only processes the orders that are already stored.
pub(crate) fn worker(pool: &SqlitePool, rates: Rates) -> InboxBuilder<Sqlite> {
    release(pool, rates).source("orders", SourceConfig::without_broker())
}
