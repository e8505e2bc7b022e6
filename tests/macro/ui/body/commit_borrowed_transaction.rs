#![allow(unused)]

use fixtures::{OrderPlaced, Outcome};
use inbox_core::*;
use sqlx::Postgres;

#[inbox_handler(consumer = "billing")]
async fn charge(order: OrderPlaced, tx: &mut Tx<Postgres>) -> Outcome {
    tx.as_sqlx().await?.commit().await?;
    Ok(())
}

fn main() {}
