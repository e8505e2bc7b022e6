//! Redis: a stream with an append-only file, and a consumer group.

use std::borrow::Cow;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use inbox_runtime::brokers::redis::{Redis as Server, RedisSource};
use redis::aio::MultiplexedConnection;
use redis::streams::StreamReadOptions;
use redis::{AsyncConnectionConfig, AsyncTypedCommands as _, Client};
use sqlx::PgPool;
use tokio::sync::oneshot;

use super::batches::{self, Queue, Received};
use super::{Broker, fastest, publish, unique};
use crate::Result;
use crate::preloaded::Acks;
use crate::workload::Work;

const GROUP: &str = "bench";

/// The server, and a stream on it.
#[derive(Clone)]
pub(crate) struct Redis {
    url: String,
    conn: MultiplexedConnection,
    stream: String,
}

#[async_trait]
impl Queue for Redis {
    const BATCH: usize = 16;

    async fn receive(&mut self, limit: usize) -> Result<Vec<Received>> {
        let options = StreamReadOptions::default()
            .group(GROUP, "by-hand")
            .count(limit);
        let read = self
            .conn
            .xread_options(&[&self.stream], &[">"], &options)
            .await?;
        let streams = read.unwrap_or_default().keys;
        let entries = streams.into_iter().flat_map(|stream| stream.ids);
        entries
            .map(|entry| {
                Ok(Received {
                    id: entry.get("message-id").ok_or("no id")?,
                    payload: entry.get("payload").ok_or("no payload")?,
                    receipt: entry.id,
                })
            })
            .collect()
    }

    async fn ack(mut self, receipts: Vec<String>) -> Result<()> {
        self.conn.xack(&self.stream, GROUP, &receipts).await?;
        Ok(())
    }
}

impl Broker for Redis {
    type Source = RedisSource;

    const VARIABLE: &str = "REDIS_URL";

    async fn connect(url: String) -> Result<Self> {
        let config = AsyncConnectionConfig::new().set_response_timeout(None);
        let conn = Client::open(&*url)?
            .get_multiplexed_async_connection_with_config(&config)
            .await?;
        Ok(Self {
            url,
            conn,
            stream: String::new(),
        })
    }

    async fn round_trip(&self) -> Result<Duration> {
        fastest(async || Ok(self.conn.clone().ping().await?)).await
    }

    async fn fill(&mut self, work: &Work) -> Result<()> {
        self.stream = unique();
        self.conn
            .xgroup_create_mkstream(&self.stream, GROUP, 0)
            .await?;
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
        _done: oneshot::Receiver<()>,
    ) -> Result<()> {
        batches::consume(self.clone(), pool, acks).await
    }

    async fn check_empty(&mut self) -> Result<()> {
        let left = self.conn.xpending(&self.stream, GROUP).await?.count();
        if left > 0 {
            return Err(format!("{left} entries are still pending").into());
        }
        self.conn.del(&self.stream).await?;
        Ok(())
    }
}
