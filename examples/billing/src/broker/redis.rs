//! The orders in a stream of Redis.

use async_trait::async_trait;
use inbox_runtime::Publisher;
use inbox_runtime::brokers::Redis;

use super::common::{Broker, Builder, CONSUMER, ORDERS, works};
use crate::environment;

pub(super) struct OnRedis;

#[async_trait(?Send)]
impl Broker for OnRedis {
    async fn source(&self, inbox: Builder) -> Result<Builder, String> {
        Ok(inbox.source("orders", redis()?.stream(ORDERS, CONSUMER)))
    }

    async fn publisher(&self) -> Result<(Box<dyn Publisher>, String), String> {
        let broker = redis()?;
        works(&broker.stream(ORDERS, CONSUMER), "REDIS_URL")?;
        Ok((Box::new(broker.publisher()), ORDERS.to_owned()))
    }
}

fn redis() -> Result<Redis, String> {
    environment("REDIS_URL", "redis://localhost:6379").map(Redis::new)
}
