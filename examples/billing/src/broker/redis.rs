//! Runs the example on Redis Streams.

use async_trait::async_trait;
use inbox_runtime::brokers::redis::Redis;

use super::common::{Broker, Builder, CONSUMER, ORDERS, works};
use crate::environment;

pub(super) struct OnRedis;

#[async_trait(?Send)]
impl Broker for OnRedis {
    async fn sources(&self, mut inbox: Builder, names: &[&str]) -> Result<Builder, String> {
        for &name in names {
            inbox = inbox.source(name, redis()?.stream(name, CONSUMER));
        }
        Ok(inbox)
    }

    fn relay(&self, inbox: Builder) -> Result<Builder, String> {
        let broker = redis()?;
        works(&broker.stream(ORDERS, CONSUMER), "REDIS_URL")?;
        Ok(inbox.relay(broker.publisher()))
    }
}

fn redis() -> Result<Redis, String> {
    environment("REDIS_URL", "redis://localhost:6379").map(Redis::new)
}
