//! The address of a Redis server, its credentials, and connecting to it.

use std::time::Duration;

use inbox_core::{BoxError, SourceError};
use redis::aio::MultiplexedConnection;
use redis::io::tcp::TcpSettings;
use redis::{AsyncConnectionConfig, Client, ConnectionInfo, ErrorKind, ProtocolVersion};

use crate::brokers::endpoint::{Credentials, Endpoint, Locator, redacted};

const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);

/// The connection settings for a Redis (7 or later) or Valkey server.
///
/// Create a source with [`stream`](Self::stream) and a publisher with [`publisher`](Self::publisher).
///
/// The address must point to the primary. Redis Cluster redirections are not followed. With Sentinel, look up the
/// primary in [`from_provider`](Self::from_provider).
///
/// # Examples
///
/// ```
/// use inbox_runtime::brokers::Redis;
///
/// let broker = Redis::new("redis://shop:secret@redis.internal:6379");
/// let orders = broker.stream("orders", "billing"); // the stream's key and the consumer group
/// let publisher = broker.publisher();
/// ```
///
/// # Durability
///
/// Redis confirms a write before a replica has it, so **a failover can lose the newest entries even though they were
/// confirmed**. A producer can guard against this by following `XADD` with `WAIT`, but
/// [`RedisPublisher`](super::RedisPublisher) does not. A power failure also loses recent entries unless you set
/// `appendfsync always`. Without `appendonly yes`, a crash loses everything since the last snapshot.
///
/// Only the producer can resend lost entries, which is safe if it reuses their message ids. Acks can be lost in the
/// same ways. That is harmless, because the entries are redelivered and recognized as duplicates.
///
/// An `allkeys-*` eviction policy can evict a whole stream. `build()` logs a warning if the server uses one.
#[derive(Debug, Clone)]
pub struct Redis {
    pub(super) locator: Locator,
}

impl Redis {
    /// Creates the settings for the server at `url`, which has the form `redis://user:password@host:port/database`.
    ///
    /// Only the scheme and host are required. Percent-encode special characters in the user and password (`%40` for
    /// `@`).
    ///
    /// The `rediss://` scheme uses TLS and requires the `redis-tls` feature. It trusts the system's certificates, and
    /// installs `ring` as the rustls crypto provider unless the application has installed one.
    ///
    /// This does not connect. An invalid URL is reported by [`InboxBuilder::build`](crate::InboxBuilder::build).
    ///
    /// # Examples
    ///
    /// ```
    /// # use inbox_runtime::brokers::Redis;
    /// let broker = Redis::new("redis://localhost");
    /// ```
    pub fn new(url: impl Into<Endpoint>) -> Self {
        let locator = Locator::Fixed(url.into());
        Self { locator }
    }

    /// Creates settings that call `provider` for the address and credentials before each connection.
    ///
    /// Use this to rotate credentials without a restart. See [`Endpoint`] for details.
    ///
    /// # Examples
    ///
    /// ```
    /// # use inbox_runtime::brokers::{Endpoint, Redis};
    /// let broker = Redis::from_provider(|| async {
    ///     let password = std::fs::read_to_string("/run/secrets/redis-password")?;
    ///     Ok(Endpoint::new("redis://redis.internal").user("shop", password.trim()))
    /// });
    /// ```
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

    /// Opens a connection that does not reconnect. `timeout` limits the wait for each response.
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
            // RESP3 responses have different shapes.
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
                    SourceError::new(format!("Redis at {address} rejected the user and password"))
                }
                _ => SourceError::new(format!("failed to connect to Redis at {address}: {error}")),
            }
        })
    }
}

fn parse(url: &str) -> Result<ConnectionInfo, String> {
    // The client's error may quote the URL.
    url.parse().map_err(|_| {
        format!(
            "{} is not a valid Redis URL; use `redis://user:password@host:6379`, or `rediss://` with the `redis-tls` \
             feature",
            redacted(url)
        )
    })
}
