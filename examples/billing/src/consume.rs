//! The billing and receipts handlers. Billing publishes through the outbox in the same transaction as the charge, so
//! there is exactly one message per charge, even after a crash.

use std::time::Duration;

use inbox_runtime::{HandlerError, Inbox, State, Tx, inbox_handler};
use sqlx::Postgres;

use crate::broker::{Broker, CHARGES, ORDERS};
use crate::{OrderPlaced, database};

/// An artificial delay in each handler.
#[derive(Debug, Clone, Copy)]
struct Pause(Duration);

/// Where charges are published to.
#[derive(Debug, Clone)]
struct Charges(String);

/// Charges the account once per order.
#[inbox_handler(
    consumer = "example-billing",
    from = "inbox-example.orders",
    on = "OrderPlaced"
)]
async fn charge(
    order: OrderPlaced,
    tx: &mut Tx<Postgres>,
    State(pause): State<Pause>,
    State(charges): State<Charges>,
) -> Result<(), HandlerError> {
    sqlx::query("INSERT INTO example_ledger (order_id, account, amount_cents) VALUES ($1, $2, $3)")
        .bind(&order.order)
        .bind(&order.account)
        .bind(order.amount_cents)
        .execute(&mut *tx)
        .await?;
    tokio::time::sleep(pause.0).await;
    sqlx::query(
        "INSERT INTO example_accounts AS account (id, balance_cents) VALUES ($1, $2) \
         ON CONFLICT (id) DO UPDATE SET balance_cents = account.balance_cents + excluded.balance_cents",
    )
    .bind(&order.account)
    .bind(order.amount_cents)
    .execute(&mut *tx)
    .await?;
    tx.publish(charges.0, &order)
        .key(&order.account)
        .message_type("OrderCharged")
        .await?;
    Ok(())
}

/// Writes one receipt per charge.
#[inbox_handler(
    consumer = "example-receipts",
    from = "inbox-example.charges",
    on = "OrderCharged"
)]
async fn write_receipt(
    order: OrderPlaced,
    tx: &mut Tx<Postgres>,
    State(pause): State<Pause>,
) -> Result<(), HandlerError> {
    tokio::time::sleep(pause.0).await;
    sqlx::query("INSERT INTO example_receipts (order_id) VALUES ($1)")
        .bind(&order.order)
        .execute(&mut *tx)
        .await?;
    Ok(())
}

pub(crate) async fn consume(broker: &dyn Broker, slow: bool) -> Result<bool, String> {
    let pool = database().await?;
    let filter = std::env::var("RUST_LOG").unwrap_or(inbox_runtime::LOG_FILTER.into());
    tracing_subscriber::fmt()
        .with_env_filter(filter)
        .with_target(false)
        .init();
    let inbox = broker
        .sources(Inbox::builder(pool), &[ORDERS, CHARGES])
        .await?;
    let inbox = broker
        .relay(inbox)?
        .state(Charges(broker.destination(CHARGES).await?))
        .register(charge::handler())
        .register(write_receipt::handler())
        .state(Pause(Duration::from_millis(if slow { 25 } else { 0 })))
        .migrate_on_start()
        .build()
        .await
        .map_err(|error| error.to_string())?;
    let consuming = format!(
        "consuming {ORDERS} and {CHARGES}; stop with Ctrl-C, or simulate a crash with kill -9 {}",
        std::process::id()
    );
    let monitor = inbox.monitor();
    tokio::spawn(async move {
        // The queue may not exist before this point.
        while !monitor.health().is_ready() {
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
        println!("{consuming}");
    });
    inbox.run_until(broker.serve()).await;
    Ok(true)
}
