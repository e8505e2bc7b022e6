use fixtures::{OrderPlaced, Outcome};
use inbox_core::{Steps, inbox_handler};
use sqlx::Postgres;

#[inbox_handler(consumer = "billing")]
async fn charge(_order: OrderPlaced, steps: Steps<Postgres>) -> Outcome {
    let mut tx = steps.begin().await;
    tx.commit().await;
    Ok(())
}

fn main() {}
