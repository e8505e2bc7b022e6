#![allow(unused_variables)]

use fixtures::{OrderPlaced, Outcome};
use inbox_runtime::{Inbox, Tx, inbox_handler};
use sqlx::{PgPool, Postgres};

#[inbox_handler(consumer = "billing")]
async fn charge(order: OrderPlaced, tx: Tx<Postgres>) -> Outcome {
    Ok(())
}

fn register(pool: PgPool) {
    let _inbox = Inbox::builder(pool).register(charge::handler());
}

async fn process(inbox: Inbox<Postgres>, envelope: inbox_runtime::Envelope) {
    let _outcome = charge::process(&inbox, envelope).await;
}

fn main() {}
