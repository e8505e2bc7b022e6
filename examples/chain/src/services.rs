//! Three services, each with its own database. This file is all of their application code.

use inbox_runtime::outbox::Publish as _;
use inbox_runtime::{HandlerError, State, Steps, Tx, inbox_handler};
use serde::{Deserialize, Serialize};
use sqlx::{Sqlite, SqlitePool};

use crate::world::{CardService, Faults, Payment};

#[derive(Serialize, Deserialize)]
pub(crate) struct Order {
    pub(crate) number: i64,
    pub(crate) account: String,
    pub(crate) cents: i64,
}

#[derive(Serialize, Deserialize)]
pub(crate) struct Charged {
    order: i64,
    account: String,
    payment: Payment,
}

/// The shop commits an order together with its message. It has no handler and runs only a relay.
pub(crate) async fn place(shop: &SqlitePool, order: &Order) -> sqlx::Result<()> {
    let mut tx = shop.begin().await?;
    sqlx::query("INSERT INTO orders (number, account) VALUES (?, ?)")
        .bind(order.number)
        .bind(&order.account)
        .execute(&mut *tx)
        .await?;
    tx.publish("orders", order).key(&order.account).await?;
    tx.commit().await
}

/// Billing calls the card service, books the charge and publishes it.
#[inbox_handler(consumer = "billing", mode = "stored", order_by = "payload:/account")]
pub(crate) async fn charge(
    order: Order,
    steps: Steps<Sqlite>,
    State(card): State<CardService>,
    State(faults): State<Faults>,
) -> Result<(), HandlerError> {
    let payment = steps
        .run("charge", |key| card.charge(key, order.cents))
        .await?;

    let mut tx = steps.begin().await;
    sqlx::query("INSERT INTO charges (number, account, payment) VALUES (?, ?, ?)")
        .bind(order.number)
        .bind(&order.account)
        .bind(payment.number)
        .execute(&mut *tx)
        .await?;
    let charged = Charged {
        order: order.number,
        account: order.account,
        payment,
    };
    tx.publish("charges", &charged)
        .key(&charged.account)
        .await?;
    faults.strike("billing failed after calling the card service")
}

/// The receipts service is the end of the chain.
#[inbox_handler(consumer = "receipts", order_by = "payload:/account")]
pub(crate) async fn write_receipt(charged: Charged, tx: &mut Tx<Sqlite>) -> sqlx::Result<()> {
    sqlx::query("INSERT INTO receipts (number, account, payment) VALUES (?, ?, ?)")
        .bind(charged.order)
        .bind(&charged.account)
        .bind(charged.payment.number)
        .execute(&mut *tx)
        .await?;
    Ok(())
}
