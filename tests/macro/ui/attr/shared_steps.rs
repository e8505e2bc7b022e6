use fixtures::{OrderPlaced, Outcome};
use inbox_core::{Steps, inbox_handler};
use sqlx::Postgres;

#[inbox_handler(consumer = "billing", messages_per_transaction = 16)]
async fn charge(_order: OrderPlaced, _steps: Steps<Postgres>) -> Outcome {
    Ok(())
}

fn main() {}
