//! Runs the example on RabbitMQ.

use async_trait::async_trait;
use inbox_runtime::brokers::rabbitmq::{QueueKind, RabbitMq};

use super::common::{Broker, Builder, ORDERS, works};
use crate::environment;

pub(super) struct OnRabbitMq;

#[async_trait(?Send)]
impl Broker for OnRabbitMq {
    async fn sources(&self, mut inbox: Builder, names: &[&str]) -> Result<Builder, String> {
        for &name in names {
            inbox = inbox.source(name, rabbitmq()?.queue(name).declare(QueueKind::Classic));
        }
        Ok(inbox)
    }

    fn relay(&self, inbox: Builder) -> Result<Builder, String> {
        let broker = rabbitmq()?;
        works(&broker.queue(ORDERS), "AMQP_URL")?;
        Ok(inbox.relay(broker.publisher()))
    }
}

fn rabbitmq() -> Result<RabbitMq, String> {
    environment("AMQP_URL", "amqp://guest:guest@localhost:5672/%2f").map(RabbitMq::new)
}
