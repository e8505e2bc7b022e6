#![allow(unused)]

use fixtures::{OrderPlaced, Outcome};
use inbox_core::*;
use sqlx::Postgres;

#[inbox_handler(consumer = "billing")]
async fn charge(order: OrderPlaced, tx: &mut Tx<Postgres>) -> Outcome {
    Ok(())
}

async fn mark_failed(order: OrderPlaced, tx: &mut Tx<Postgres>) -> Outcome {
    Ok(())
}

fn main() {
    charge::handler().dead_letter_hook(mark_failed);
}
