//! The address of a Redis server, its credentials, and connecting to it.

use std::io;
use std::time::Duration;

use inbox_core::{BoxError, SourceError};
use redis::aio::MultiplexedConnection;
use redis::io::tcp::TcpSettings;
use redis::{
    AsyncConnectionConfig, Client, ConnectionAddr, ConnectionInfo, ErrorKind, ProtocolVersion,
    RedisResult,
};

use crate::brokers::endpoint::{Credentials, Endpoint, Locator, ONLY_NATS, redacted};
use crate::brokers::tls::{TLS_REMEDY, Tls};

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
    /// The `rediss://` scheme uses [TLS](crate::guide::tls).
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
        target(self.locator.fixed()?).err()
    }

    /// Opens a connection that does not reconnect. `timeout` limits the wait for each response.
    pub(super) async fn connect(
        &self,
        timeout: Duration,
    ) -> Result<MultiplexedConnection, SourceError> {
        let endpoint = self.locator.endpoint().await?;
        let (server, tls) = target(&endpoint).map_err(SourceError::new)?;
        let config = AsyncConnectionConfig::new()
            .set_connection_timeout(None)
            .set_response_timeout(Some(timeout));
        let connected = tokio::time::timeout(CONNECT_TIMEOUT, open(server, tls.as_ref(), config))
            .await
            .unwrap_or_else(|elapsed| Err(io::Error::from(elapsed).into()));
        connected.map_err(|error| {
            let address = redacted(&endpoint.address);
            SourceError::new(match error.kind() {
                ErrorKind::AuthenticationFailed => {
                    format!("Redis at {address} rejected the user and password")
                }
                _ if tls.is_some() => {
                    format!("failed to connect to Redis at {address} ({error}); {TLS_REMEDY}")
                }
                _ => format!("failed to connect to Redis at {address}: {error}"),
            })
        })
    }
}

async fn open(
    server: ConnectionInfo,
    tls: Option<&Tls>,
    config: AsyncConnectionConfig,
) -> RedisResult<MultiplexedConnection> {
    let Some(tls) = tls else {
        return Client::open(server)?
            .get_multiplexed_async_connection_with_config(&config)
            .await;
    };
    let (ConnectionAddr::Tcp(host, port) | ConnectionAddr::TcpTls { host, port, .. }) =
        server.addr()
    else {
        return Err(io::Error::other("TLS requires a host and port").into());
    };
    // The client's own TLS panics if the program has two rustls providers and no default.
    let stream = tls.connect(host, *port).await?;
    let (connection, driver) =
        MultiplexedConnection::new_with_config(server.redis_settings(), stream, config).await?;
    // The task ends when the last clone of the connection is dropped.
    tokio::spawn(driver);
    Ok(connection)
}

/// Returns the address with its credentials, and the TLS settings.
fn target(endpoint: &Endpoint) -> Result<(ConnectionInfo, Option<Tls>), String> {
    let server = parse(&endpoint.address)?;
    let tls = endpoint.encryption(matches!(server.addr(), ConnectionAddr::TcpTls { .. }))?;
    let login = server.redis_settings().clone();
    let login = match &endpoint.credentials {
        Some(Credentials::User(user, password)) => login.set_username(user).set_password(password),
        Some(Credentials::Token(token)) => login.set_password(token),
        Some(Credentials::Nats(_)) => return Err(ONLY_NATS.to_owned()),
        None => login,
    };
    let server = server
        // RESP3 responses have different shapes.
        .set_redis_settings(login.set_protocol(ProtocolVersion::RESP2))
        .set_tcp_settings(TcpSettings::default().set_nodelay(true));
    Ok((server, tls))
}

fn parse(url: &str) -> Result<ConnectionInfo, String> {
    // The client's error may quote the URL.
    url.parse().map_err(|_| {
        format!(
            "{} is not a valid Redis URL; use `redis://user:password@host:6379`, or `rediss://` with the `tls` \
             feature",
            redacted(url)
        )
    })
}
