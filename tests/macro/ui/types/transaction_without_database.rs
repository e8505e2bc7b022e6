use fixtures::{OrderPlaced, Outcome};
use inbox_core::{Tx, inbox_handler};

#[inbox_handler(consumer = "billing")]
async fn charge(_order: OrderPlaced, _tx: &mut Tx) -> Outcome {
    Ok(())
}

fn main() {}
