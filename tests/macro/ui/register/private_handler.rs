#![allow(unused_variables)]

use fixtures::{OrderPlaced, Outcome};
use inbox_runtime::{Inbox, Tx, inbox_handler};
use sqlx::{PgPool, Postgres};

mod handlers {
    use super::*;

    #[inbox_handler(consumer = "billing")]
    async fn bill(order: OrderPlaced, tx: &mut Tx<Postgres>) -> Outcome {
        Ok(())
    }
}

fn register(pool: PgPool) {
    let _inbox = Inbox::builder(pool).register(handlers::bill::handler());
}

fn main() {}
