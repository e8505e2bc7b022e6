#![allow(unused_variables)]

use fixtures::OrderPlaced;
use inbox_core::{Tx, inbox_handler};
use sqlx::Postgres;

#[inbox_handler(consumer = "billing")]
async fn charge(
    order: OrderPlaced,
    tx: &mut Tx<Postgres>,
) -> Result<(), impl std::error::Error + Send + Sync> {
    Ok::<(), std::fmt::Error>(())
}

fn main() {}
