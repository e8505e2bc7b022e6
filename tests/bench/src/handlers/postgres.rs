//! The handlers that are measured only on PostgreSQL.

use std::collections::BTreeSet;

use inbox_runtime::{Batch, HandlerError, MessageId, SourceConfig, Tx, inbox_handler};
use sqlx::Postgres;

use super::variant::Variant;
use crate::ledger::postgres::charge;
use crate::workload::{OrderPlaced, is_failing};

#[inbox_handler(consumer = "bench", order_by = "payload:/account")]
pub(super) async fn ordered(
    order: OrderPlaced,
    tx: &mut Tx<Postgres>,
    id: MessageId,
) -> sqlx::Result<()> {
    charge(order, tx, id).await
}

/// Fails after its writes, so that a missing rollback would show in the ledger.
#[inbox_handler(consumer = "bench", order_by = "payload:/account")]
pub(super) async fn ordered_failing(
    order: OrderPlaced,
    tx: &mut Tx<Postgres>,
    id: MessageId,
) -> Result<(), HandlerError> {
    let account = order.account;
    charge(order, tx, id).await?;
    if is_failing(account) {
        return Err("the account is unavailable".into());
    }
    Ok(())
}

#[inbox_handler(consumer = "bench", created_at = "header:created-at")]
pub(super) async fn timed(
    order: OrderPlaced,
    tx: &mut Tx<Postgres>,
    id: MessageId,
) -> sqlx::Result<()> {
    charge(order, tx, id).await
}

#[inbox_handler(consumer = "bench", mode = "stored", order_by = "header:group")]
pub(crate) async fn stored_ordered(
    order: OrderPlaced,
    tx: &mut Tx<Postgres>,
    id: MessageId,
) -> sqlx::Result<()> {
    charge(order, tx, id).await
}

#[inbox_handler(consumer = "bench")]
pub(crate) async fn publishing(
    order: OrderPlaced,
    tx: &mut Tx<Postgres>,
    id: MessageId,
) -> Result<(), HandlerError> {
    tx.publish("receipts", &order)
        .key(order.account.to_string())
        .await?;
    Ok(charge(order, tx, id).await?)
}

#[inbox_handler(consumer = "bench", mode = "stored", batch(max = 100))]
pub(super) async fn stored_batch(
    orders: Batch<OrderPlaced>,
    tx: &mut Tx<Postgres>,
) -> sqlx::Result<()> {
    batch(orders, tx).await
}

/// Locks the accounts in sorted order, so that two batches cannot deadlock.
#[inbox_handler(consumer = "bench", batch(max = 100))]
pub(super) async fn batch(orders: Batch<OrderPlaced>, tx: &mut Tx<Postgres>) -> sqlx::Result<()> {
    let ids: Vec<&str> = orders.iter().map(|order| order.id().as_str()).collect();
    let accounts: Vec<i64> = orders.iter().map(|order| order.account).collect();
    let amounts: Vec<i64> = orders.iter().map(|order| order.amount).collect();
    let touched: Vec<i64> = BTreeSet::from_iter(&accounts)
        .into_iter()
        .copied()
        .collect();
    sqlx::query("SELECT FROM accounts WHERE id = ANY ($1) ORDER BY id FOR UPDATE")
        .bind(&touched)
        .execute(&mut *tx)
        .await?;
    sqlx::query(
        "INSERT INTO ledger (account, amount, msg_id) SELECT * FROM unnest($1::bigint[], $2::bigint[], $3::text[])",
    )
    .bind(&accounts)
    .bind(&amounts)
    .bind(&ids)
    .execute(&mut *tx)
    .await?;
    sqlx::query(
        "UPDATE accounts SET balance = balance + total FROM \
         (SELECT account, sum(amount)::bigint AS total FROM unnest($1::bigint[], $2::bigint[]) AS booked (account, amount) \
         GROUP BY account) AS booked WHERE id = account",
    )
    .bind(&accounts)
    .bind(&amounts)
    .execute(&mut *tx)
    .await?;
    Ok(())
}

/// Passes each message on as a local one, whose stored handler applies the effect.
pub(crate) fn local() -> Variant<Postgres> {
    Variant::of(forward::handler)
        .consumers(2)
        .configure(|inbox| {
            inbox
                .source("bench", SourceConfig::local())
                .register(charge_forwarded::handler())
        })
}

#[inbox_handler(consumer = "forwarder", from = "orders")]
async fn forward(order: OrderPlaced, tx: &mut Tx<Postgres>) -> Result<(), HandlerError> {
    tx.publish("bench", &order).local().await?;
    Ok(())
}

#[inbox_handler(consumer = "bench", from = "bench", mode = "stored")]
async fn charge_forwarded(
    order: OrderPlaced,
    tx: &mut Tx<Postgres>,
    id: MessageId,
) -> sqlx::Result<()> {
    charge(order, tx, id).await
}
