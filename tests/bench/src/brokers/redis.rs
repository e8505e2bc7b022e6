//! Redis: a stream with an append-only file, and a consumer group.

use std::borrow::Cow;
use std::sync::Arc;

use inbox_runtime::brokers::redis::{Redis as Server, RedisSource};
use redis::aio::MultiplexedConnection;
use redis::streams::StreamReadOptions;
use redis::{AsyncConnectionConfig, AsyncTypedCommands as _, Client};
use sqlx::PgPool;
use tokio::sync::oneshot;
use tokio::task::JoinSet;

use super::{Broker, PREFETCH, WORKERS, process, publish, unique, until, variable};
use crate::Result;
use crate::preloaded::Acks;
use crate::workload::Work;

const GROUP: &str = "bench";

/// The server, and a stream on it.
pub(crate) struct Redis {
    url: String,
    stream: String,
}

impl Redis {
    async fn connection(&self) -> Result<MultiplexedConnection> {
        let config = AsyncConnectionConfig::new().set_response_timeout(None);
        let client = Client::open(&*self.url)?;
        Ok(client
            .get_multiplexed_async_connection_with_config(&config)
            .await?)
    }
}

impl Broker for Redis {
    type Source = RedisSource;

    async fn connect() -> Result<Self> {
        Ok(Self {
            url: variable("REDIS_URL")?,
            stream: String::new(),
        })
    }

    async fn fill(&mut self, work: &Work) -> Result<()> {
        self.stream = unique();
        let mut conn = self.connection().await?;
        conn.xgroup_create_mkstream(&self.stream, GROUP, 0).await?;
        let messages = work.messages().iter().map(Cow::Borrowed);
        publish(&Server::new(&self.url).publisher(), &self.stream, messages).await
    }

    fn source(&self) -> RedisSource {
        Server::new(&self.url).stream(&self.stream, GROUP)
    }

    async fn consume(
        &self,
        pool: &PgPool,
        acks: &Arc<Acks>,
        done: oneshot::Receiver<()>,
    ) -> Result<()> {
        let mut workers = JoinSet::new();
        for worker in 0..WORKERS {
            let mut conn = self.connection().await?;
            let (stream, pool, acks) = (self.stream.clone(), pool.clone(), Arc::clone(acks));
            let options = StreamReadOptions::default()
                .group(GROUP, worker)
                .count(PREFETCH / WORKERS)
                .block(0);
            workers.spawn(async move {
                while let Some(read) = conn.xread_options(&[&stream], &[">"], &options).await? {
                    for entry in read.keys.iter().flat_map(|key| &key.ids) {
                        let id: String = entry.get("message-id").ok_or("no id")?;
                        let payload: Vec<u8> = entry.get("payload").ok_or("no payload")?;
                        process(&pool, &id, &payload).await?;
                        conn.xack(&stream, GROUP, &[&entry.id]).await?;
                        acks.one();
                    }
                }
                Result::Ok(())
            });
        }
        until(done, &mut workers).await?;
        workers.shutdown().await;
        Ok(())
    }

    async fn check_empty(&mut self) -> Result<()> {
        let mut conn = self.connection().await?;
        let left = conn.xpending(&self.stream, GROUP).await?.count();
        if left > 0 {
            return Err(format!("{left} entries are still pending").into());
        }
        conn.del(&self.stream).await?;
        Ok(())
    }
}
