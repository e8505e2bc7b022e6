use fixtures::{OrderPlaced, Outcome};
use inbox_core::{Steps, inbox_handler};
use sqlx::Postgres;

#[inbox_handler(consumer = "billing")]
async fn charge(_order: OrderPlaced, _steps: &mut Steps<Postgres>) -> Outcome {
    Ok(())
}

fn main() {}
