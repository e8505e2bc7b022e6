use fixtures::{OrderPlaced, Outcome};
use inbox_core::{Batch, Steps, inbox_handler};
use sqlx::Postgres;

#[inbox_handler(consumer = "billing", batch(max = 100))]
async fn charge(_orders: Batch<OrderPlaced>, _steps: Steps<Postgres>) -> Outcome {
    Ok(())
}

fn main() {}
