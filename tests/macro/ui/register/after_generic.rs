#![allow(unused_variables)]

use fixtures::Outcome;
use inbox_core::{Tx, inbox_handler};
use inbox_runtime::Inbox;
use sqlx::{PgPool, Postgres};

#[inbox_handler(consumer = "billing")]
async fn charge<T>(order: T, tx: &mut Tx<Postgres>) -> Outcome {
    Ok(())
}

fn register(pool: PgPool) {
    let _inbox = Inbox::builder(pool).register(charge::handler());
}

fn main() {}
