//! Creates and inspects streams on a real Redis server.

use std::net::SocketAddr;

use inbox_runtime::brokers::Publisher as _;
use inbox_runtime::brokers::redis::{Redis, RedisSource};
use redis::streams::{StreamInfoGroupsReply, StreamPendingCountReply};
use redis::{AsyncConnectionConfig, Client, FromRedisValue, Value};

use crate::environment::{environment, unique};
use crate::orders::order;

/// The consumer group of every test.
pub const GROUP: &str = "billing";

/// A stream with the group [`GROUP`].
#[derive(Debug)]
pub struct TestStream {
    /// The server's URL.
    pub url: String,
    /// The stream's key.
    pub key: String,
}

impl TestStream {
    /// Creates an empty stream on the shared server.
    pub async fn new() -> Self {
        Self::on(environment("REDIS_URL")).await
    }

    /// Creates an empty stream on the server at `url`.
    pub async fn on(url: String) -> Self {
        let key = unique("orders");
        let stream = Self { url, key };
        stream.run("XGROUP CREATE $key $group 0 MKSTREAM").await;
        stream
    }

    /// Returns the server's address.
    #[must_use]
    pub fn server(&self) -> SocketAddr {
        self.url.trim_start_matches("redis://").parse().unwrap()
    }

    /// Returns a source for the consumer `me`.
    #[must_use]
    pub fn source(&self) -> RedisSource {
        self.source_at(self.server())
    }

    /// Returns a source that connects to `address`, such as a proxy.
    #[must_use]
    pub fn source_at(&self, address: SocketAddr) -> RedisSource {
        let broker = Redis::new(format!("redis://{address}"));
        broker.stream(&self.key, GROUP).consumer_name("me")
    }

    /// Adds an order for each id.
    pub async fn publish(&self, ids: &[&str]) {
        let publisher = Redis::new(&self.url).publisher();
        for id in ids {
            publisher.publish(&self.key, &order(id)).await.unwrap();
        }
    }

    /// Runs a command after substituting `$key` and `$group`. Each call reconnects, so it works after a restart.
    pub async fn ask<T: FromRedisValue>(&self, line: &str) -> T {
        let patient = AsyncConnectionConfig::new()
            .set_connection_timeout(None)
            .set_response_timeout(None);
        let client = Client::open(&*self.url).unwrap();
        let conn = client.get_multiplexed_async_connection_with_config(&patient);
        let line = line.replace("$key", &self.key).replace("$group", GROUP);
        let mut command = redis::Cmd::new();
        command.arg(Vec::from_iter(line.split(' ')));
        command
            .query_async(&mut conn.await.unwrap())
            .await
            .expect(&line)
    }

    /// Like [`ask`](Self::ask), but discards the reply.
    pub async fn run(&self, line: &str) {
        self.ask::<()>(line).await;
    }

    /// Returns the pending entries, in order.
    pub async fn pending(&self) -> Vec<redis::streams::StreamPendingId> {
        let pending: StreamPendingCountReply = self.ask("XPENDING $key $group - + 1000").await;
        pending.ids
    }

    /// Counts the entries that are pending or unread.
    pub async fn left(&self) -> u64 {
        let info: StreamInfoGroupsReply = self.ask("XINFO GROUPS $key").await;
        let group = &info.groups[0];
        let unread = format!("XRANGE $key ({} +", group.last_delivered_id);
        (group.pending + self.ask::<Vec<Value>>(&unread).await.len()) as u64
    }
}
