//! The common workload, as stored handlers.

use std::time::Duration;

use inbox_runtime::{Batch, HandlerError, MessageId, Monitor, Tx, inbox_handler};
use sqlx::Postgres;

use crate::framework;
use crate::workload::OrderPlaced;

/// The connections that stored mode needs in addition to one per worker.
pub(super) const MORE_CONNECTIONS: usize = 3;

#[inbox_handler(consumer = "bench", mode = "stored")]
pub(super) async fn charge(
    order: OrderPlaced,
    tx: &mut Tx<Postgres>,
    id: MessageId,
) -> Result<(), HandlerError> {
    framework::charge(order, tx, id).await
}

#[inbox_handler(consumer = "bench", mode = "stored", order_by = "payload:/account")]
pub(super) async fn charge_in_order(
    order: OrderPlaced,
    tx: &mut Tx<Postgres>,
    id: MessageId,
) -> Result<(), HandlerError> {
    framework::charge(order, tx, id).await
}

#[inbox_handler(consumer = "bench", mode = "stored", batch(max = 100))]
pub(super) async fn post(orders: Batch<OrderPlaced>, tx: &mut Tx<Postgres>) -> sqlx::Result<()> {
    framework::post(orders, tx).await
}

/// Waits until the given number of effects are committed. A stored message is acked before its handler runs.
pub(crate) async fn processed(monitor: Monitor, messages: usize) {
    while monitor.total().processed < messages as u64 {
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
}
