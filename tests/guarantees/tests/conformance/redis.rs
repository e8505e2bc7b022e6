//! Redis Streams.

use std::time::Duration;

use async_trait::async_trait;
use inbox_conformance::{Ability, Rig, Setup, suite};
use inbox_guarantees::redis::TestStream;
use inbox_guarantees::servers::OwnServer;
use inbox_guarantees::tap::{Deaf, Tap};
use inbox_guarantees::unique;
use inbox_runtime::brokers::redis::{Redis, RedisSource};
use inbox_runtime::{BoxError, Envelope};

use super::shared::Server;

/// The time until an unsettled message is redelivered. This tolerates a machine stall of two thirds of that time.
const LEASE: Duration = Duration::from_secs(6);
/// For the case that fails if a lease expires. This tolerates a machine stall of six seconds.
const KEPT: Duration = Duration::from_secs(9);

pub(crate) struct Stream {
    stream: TestStream,
    lease: Duration,
    server: Server,
    /// Whether each source has the same consumer name.
    is_ordered: bool,
    /// Sources connect through this proxy, so that a case can cut their connections.
    tap: Tap,
}

impl Stream {
    async fn on(stream: TestStream, lease: Duration, server: Server) -> Self {
        let tap = Tap::to(stream.server(), || Deaf).await;
        Self {
            stream,
            lease,
            server,
            is_ordered: false,
            tap,
        }
    }
}

#[async_trait]
impl Rig for Stream {
    type Source = RedisSource;

    fn lacks(_ability: Ability) -> Option<&'static str> {
        None
    }

    async fn fresh(setup: Setup) -> Result<Self, BoxError> {
        let server = Server::new("redis", setup);
        let stream = TestStream::on(server.url("REDIS_URL")).await;
        let lease = match setup {
            Setup::ShortWindow => KEPT,
            _ => LEASE,
        };
        Ok(Self {
            is_ordered: setup == Setup::Ordered,
            ..Self::on(stream, lease, server).await
        })
    }

    fn source(&self) -> RedisSource {
        let source = self.stream.source_at(self.tap.address()).lease(self.lease);
        if self.is_ordered {
            source
        } else {
            source.consumer_name(unique("instance"))
        }
    }

    async fn publish(&self, messages: &[Envelope]) -> Result<(), BoxError> {
        let TestStream { url, key } = &self.stream;
        let publisher = Redis::new(url).publisher();
        self.server.publish(&publisher, key, messages).await
    }

    async fn left(&self) -> Result<u64, BoxError> {
        Ok(self.stream.left().await)
    }

    async fn cut(&self) -> Result<(), BoxError> {
        self.tap.cut();
        Ok(())
    }

    async fn trim(&self) -> Result<(), BoxError> {
        self.stream.run("XTRIM $key MAXLEN 1").await;
        Ok(())
    }

    async fn publish_and_trim(&self, messages: &[Envelope]) -> Result<(), BoxError> {
        let adds = messages.iter().map(|message| {
            let id = message.id.as_deref().unwrap_or_default();
            let payload = String::from_utf8_lossy(&message.payload);
            format!(
                "redis.call('XADD','$key','MAXLEN',1,'*','message-id','{id}','payload','{payload}')"
            )
        });
        let script = Vec::from_iter(adds).join(";");
        self.stream.run(&format!("EVAL {script} 1 $key")).await;
        Ok(())
    }

    async fn remove_position(&self) -> Result<(), BoxError> {
        self.stream.run("XGROUP DESTROY $key $group").await;
        Ok(())
    }

    async fn stop(&self) -> Result<(), BoxError> {
        self.server.command(OwnServer::stop)
    }

    async fn crash(&self) -> Result<(), BoxError> {
        self.server.command(OwnServer::crash)
    }

    async fn start(&self) -> Result<(), BoxError> {
        self.server.command(OwnServer::again)
    }

    fn address(&self) -> String {
        format!("{} {}", self.stream.url, self.stream.key)
    }

    async fn attach(address: &str) -> Result<Self, BoxError> {
        let (url, key) = address.split_once(' ').ok_or("no address")?;
        let (url, key) = (url.to_owned(), key.to_owned());
        Ok(Self::on(TestStream { url, key }, LEASE, Server(None)).await)
    }
}

suite!(Stream);
