#![allow(unused)]

use fixtures::{OrderPlaced, Outcome};
use inbox_core::middleware::HandlerCall;
use inbox_core::*;
use sqlx::Postgres;

#[inbox_handler(consumer = "billing")]
async fn charge(order: OrderPlaced, tx: &mut Tx<Postgres>) -> Outcome {
    Ok(())
}

async fn skip(call: HandlerCall<'_, Postgres>) -> Outcome {
    Ok(())
}

fn main() {
    charge::handler().middleware(skip);
}
