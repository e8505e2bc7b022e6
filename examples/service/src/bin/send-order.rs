//! The producer. Sends one order, with the message id given on the command line.

use std::env;

use inbox_runtime::Envelope;
use inbox_runtime::brokers::Publisher as _;
use inbox_runtime::brokers::rabbitmq::RabbitMq;

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let id = env::args().nth(1).ok_or("give an id, such as order-1")?;
    let order = serde_json::json!({ "account": "ada", "cents": 4200 });
    // The id stays the same however often this message is sent. The type chooses the handler.
    let message = Envelope::json(&order)?.id(id).message_type("OrderPlaced");
    let broker = RabbitMq::new(env::var("AMQP_URL").or(Err("set AMQP_URL"))?);
    broker.publisher().publish("orders", &message).await?;
    Ok(())
}
