use fixtures::{OrderPlaced, Outcome};
use inbox_core::{Steps, inbox_handler};
use sqlx::Postgres;

#[inbox_handler(consumer = "billing")]
async fn charge(_steps: Steps<Postgres>, _order: OrderPlaced) -> Outcome {
    Ok(())
}

fn main() {}
