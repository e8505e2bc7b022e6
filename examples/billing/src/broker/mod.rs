//! The brokers that the example supports. The rest of the example does not depend on the choice.

mod common;
#[cfg(feature = "kafka")]
mod kafka;
mod nats;
mod rabbitmq;
mod redis;
#[cfg(feature = "sqs")]
mod sqs;
mod webhooks;

pub(crate) use common::{Broker, CHARGES, ORDERS};

/// The help text for `--broker`.
pub(crate) const NAMES: &str = "\
--broker rabbitmq   at AMQP_URL; the default
--broker kafka      at KAFKA_BROKERS; build with --features kafka
--broker nats       at NATS_URL
--broker redis      at REDIS_URL, with `appendonly yes`
--broker sqs        an emulator at SQS_ENDPOINT; build with --features sqs
--broker webhooks   no broker; HTTP requests to WEBHOOK_ADDRESS, signed with WEBHOOK_SECRET
";

pub(crate) fn named(name: &str) -> Result<Box<dyn Broker>, String> {
    match name {
        "rabbitmq" => Ok(Box::new(rabbitmq::OnRabbitMq)),
        #[cfg(feature = "kafka")]
        "kafka" => Ok(Box::new(kafka::OnKafka)),
        "nats" => Ok(Box::new(nats::OnNats)),
        "redis" => Ok(Box::new(redis::OnRedis)),
        #[cfg(feature = "sqs")]
        "sqs" => Ok(Box::new(sqs::OnSqs)),
        "webhooks" => Ok(Box::new(webhooks::OnWebhooks::default())),
        other => Err(format!(
            "the broker `{other}` is unknown or not enabled in this build\n\n{NAMES}"
        )),
    }
}
