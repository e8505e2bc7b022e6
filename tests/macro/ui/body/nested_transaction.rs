#![allow(unused)]

use fixtures::{OrderPlaced, Outcome};
use inbox_core::*;
use sqlx::Postgres;

#[inbox_handler(consumer = "billing")]
async fn charge(order: OrderPlaced, tx: &mut Tx<Postgres>) -> Outcome {
    use sqlx::{Acquire, Connection};
    let nested = tx.begin().await?;
    Ok(())
}

fn main() {}
