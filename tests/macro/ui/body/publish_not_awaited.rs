#![deny(unused_must_use)]

use fixtures::{OrderPlaced, Outcome};
use inbox_core::{Tx, inbox_handler};
use sqlx::Postgres;

#[inbox_handler(consumer = "billing")]
async fn charge(order: OrderPlaced, tx: &mut Tx<Postgres>) -> Outcome {
    tx.publish("charges", &order.amount_cents).key(order.account);
    Ok(())
}

fn main() {}
