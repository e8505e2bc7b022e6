use fixtures::{OrderPlaced, Outcome};
use inbox_core::{Steps, inbox_handler};
use sqlx::Postgres;

#[inbox_handler(consumer = "billing")]
async fn charge(_order: OrderPlaced, steps: Steps<Postgres>) -> Outcome {
    let _tx = steps.begin().await;
    steps.run("charge", |key| async { Ok::<_, sqlx::Error>(key) }).await?;
    Ok(())
}

fn main() {}
