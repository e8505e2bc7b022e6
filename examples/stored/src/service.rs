//! What a service of your own needs: the message, the handler, the builder.

use std::time::Duration;

use inbox_runtime::{HandlerError, Inbox, InboxBuilder, State, Tx, inbox_handler};
use sqlx::{Sqlite, SqlitePool};

/// How long an invoice takes. With a longer `timeout` it could be minutes, since its message is acked already.
pub(crate) const RENDERING: Duration = Duration::from_millis(120);

/// The tax of each country in percent: what differs between the releases of this service.
pub(crate) type Rates = &'static [(&'static str, i64)];

#[derive(serde::Deserialize)]
struct Order {
    customer: String,
    number: i64,
    country: String,
    net: i64,
}

/// Writes the invoices of each customer in the order in which they came.
#[inbox_handler(
    consumer = "invoices",
    mode = "stored",
    order_by = "payload:/customer",
    own_transaction = true
)]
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
    // A replay does not undo the first run, so the handler bills only what is still open.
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

/// The service with these rates. Without a source it works off what is stored.
pub(crate) fn release(pool: &SqlitePool, rates: Rates) -> InboxBuilder<Sqlite> {
    Inbox::builder(pool.clone())
        .register(invoice::handler())
        .state(rates)
        // How soon the message of a process that died is taken over. The default is 30 s.
        .lease(Duration::from_secs(1))
}
