#![allow(unused_variables)]

use fixtures::{OrderPlaced, Outcome};
use inbox_runtime::{Inbox, Tx, inbox_handler};
use sqlx::{Postgres, SqlitePool};

#[inbox_handler(consumer = "billing")]
async fn charge(order: OrderPlaced, tx: &mut Tx<Postgres>) -> Outcome {
    Ok(())
}

fn register(pool: SqlitePool) {
    let _inbox = Inbox::builder(pool).register(charge::handler());
}

fn main() {}
