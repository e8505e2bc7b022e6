//! The address of a Redis server, its credentials, and connecting to it.

use std::time::Duration;

use inbox_core::{BoxError, SourceError};
use redis::aio::MultiplexedConnection;
use redis::io::tcp::TcpSettings;
use redis::{AsyncConnectionConfig, Client, ConnectionInfo, ErrorKind, ProtocolVersion};

use crate::brokers::endpoint::{Credentials, Endpoint, Locator, redacted};

const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);

/// A Redis (7 or newer) or Valkey server and how to connect to it; makes sources and publishers.
///
/// The address must lead to the primary. Redirections of Redis Cluster are not followed; with Sentinel, look the primary
/// up in [`from_provider`](Self::from_provider).
///
/// ```
/// use inbox_runtime::brokers::Redis;
///
/// let broker = Redis::new("redis://shop:secret@redis.internal:6379");
/// let orders = broker.stream("orders", "billing");
/// let publisher = broker.publisher();
/// ```
///
/// # What Redis can lose
///
/// Redis confirms a write before a replica has it. Unless the producer follows `XADD` with `WAIT`, which
/// [`RedisPublisher`](super::RedisPublisher) does not, **a fail-over loses the newest entries, although they were
/// confirmed**. So does a power cut without `appendfsync always`, and without `appendonly yes` a crash loses all since the
/// last snapshot. Only the producer can send those again, which is safe under the same ids. Acks are lost in the same ways,
/// and that does no harm: their entries come again as duplicates.
///
/// An `allkeys-*` eviction policy can take a whole stream; `build()` warns of it.
#[derive(Debug, Clone)]
pub struct Redis {
    pub(super) locator: Locator,
}

impl Redis {
    /// The server at `redis://user:password@host:port/database`, of which only the host is needed. What has a meaning in
    /// a URL is escaped in user and password (`%40` for `@`).
    ///
    /// `rediss://` is encrypted and needs the feature `redis-tls`. It trusts the system's certificates, and makes `ring`
    /// the provider of rustls unless the application has installed one.
    ///
    /// Nothing is connected here: a wrong URL is among the [`problems`](inbox_core::Source::problems) of the source.
    pub fn new(url: impl Into<Endpoint>) -> Self {
        let locator = Locator::Fixed(url.into());
        Self { locator }
    }

    /// Asks `provider` for address and credentials before each connection; see [`Endpoint`].
    pub fn from_provider<F>(provider: impl Fn() -> F + Send + Sync + 'static) -> Self
    where
        F: Future<Output = Result<Endpoint, BoxError>> + Send + 'static,
    {
        let locator = Locator::provided(provider);
        Self { locator }
    }

    pub(super) fn problem(&self) -> Option<String> {
        parse(self.locator.fixed()?).err()
    }

    /// A connection that waits for each answer for at most `timeout`, and never connects again by itself.
    pub(super) async fn connect(
        &self,
        timeout: Duration,
    ) -> Result<MultiplexedConnection, SourceError> {
        let Endpoint {
            address,
            credentials,
        } = self.locator.endpoint().await?;
        let server = parse(&address).map_err(SourceError::new)?;
        #[cfg(feature = "redis-tls")]
        if matches!(server.addr(), redis::ConnectionAddr::TcpTls { .. }) {
            // Without a default, rustls panics in a program that has two providers.
            let _ = rustls::crypto::ring::default_provider().install_default();
        }
        let login = server.redis_settings().clone();
        let login = match credentials {
            Some(Credentials::User(user, password)) => {
                login.set_username(user).set_password(password)
            }
            Some(Credentials::Token(token)) => login.set_password(token),
            None => login,
        };
        let server = server
            // Answers have other shapes in RESP3.
            .set_redis_settings(login.set_protocol(ProtocolVersion::RESP2))
            .set_tcp_settings(TcpSettings::default().set_nodelay(true));
        let config = AsyncConnectionConfig::new()
            .set_connection_timeout(Some(CONNECT_TIMEOUT))
            .set_response_timeout(Some(timeout));
        let connecting = async {
            Client::open(server)?
                .get_multiplexed_async_connection_with_config(&config)
                .await
        };
        connecting.await.map_err(|error| {
            let address = redacted(&address);
            match error.kind() {
                ErrorKind::AuthenticationFailed => {
                    SourceError::new(format!("Redis at {address} refuses user and password"))
                }
                _ => SourceError::new(format!("Redis at {address} cannot be reached: {error}")),
            }
        })
    }
}

fn parse(url: &str) -> Result<ConnectionInfo, String> {
    // The client's error may quote the URL.
    url.parse().map_err(|_| {
        format!(
            "{} is no address of Redis: write `redis://user:password@host:6379`, or `rediss://` with the feature \
             `redis-tls`",
            redacted(url)
        )
    })
}
