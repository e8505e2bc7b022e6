#![allow(unused)]

use fixtures::{OrderPlaced, Outcome};
use inbox_core::extract::Headers;
use inbox_core::*;
use sqlx::Postgres;

#[inbox_handler(consumer = "billing")]
async fn charge(order: OrderPlaced, tx: &mut Tx<Postgres>) -> Outcome {
    Ok(())
}

async fn with_tenant(headers: Headers, tx: &mut Tx<Postgres>) -> Outcome {
    Ok(())
}

fn main() {
    charge::handler().middleware(with_tenant);
}
