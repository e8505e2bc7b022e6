use fixtures::Outcome;
use inbox_core::{Tx, inbox_handler};
use sqlx::Postgres;

#[inbox_handler(consumer = "billing")]
async fn serde(_: serde::de::IgnoredAny, _: &mut Tx<Postgres>) -> Outcome {
    Ok(())
}

fn main() {}
