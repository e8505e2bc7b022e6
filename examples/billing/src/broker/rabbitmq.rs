//! The orders in a queue of RabbitMQ.

use async_trait::async_trait;
use inbox_runtime::Publisher;
use inbox_runtime::brokers::{QueueKind, RabbitMq};

use super::common::{Broker, Builder, ORDERS, works};
use crate::environment;

pub(super) struct OnRabbitMq;

#[async_trait(?Send)]
impl Broker for OnRabbitMq {
    async fn source(&self, inbox: Builder) -> Result<Builder, String> {
        let queue = rabbitmq()?.queue(ORDERS).declare(QueueKind::Classic);
        Ok(inbox.source("orders", queue))
    }

    async fn publisher(&self) -> Result<(Box<dyn Publisher>, String), String> {
        let broker = rabbitmq()?;
        works(&broker.queue(ORDERS), "AMQP_URL")?;
        Ok((Box::new(broker.publisher()), ORDERS.to_owned()))
    }
}

fn rabbitmq() -> Result<RabbitMq, String> {
    environment("AMQP_URL", "amqp://guest:guest@localhost:5672/%2f").map(RabbitMq::new)
}
