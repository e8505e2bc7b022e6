//! The address of a Redis server, its credentials, and connecting to it.

use std::io;
use std::time::Duration;

use futures_util::future::join_all;
use inbox_core::BoxError;
use inbox_core::adapter::SourceError;
use redis::aio::MultiplexedConnection;
use redis::io::tcp::TcpSettings;
use redis::{
    AsyncConnectionConfig, Client, ConnectionAddr, ConnectionInfo, ErrorKind, ProtocolVersion,
    RedisResult,
};

use super::sentinel::{View, find_primary, is_replaced};
use super::server::{ServerInfo, is_denied};
use crate::brokers::endpoint::{
    Credentials, Endpoint, Locator, ONLY_NATS, check_escaping, redacted, urls,
};
use crate::brokers::tls::{TLS_REMEDY, Tls};

const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);

/// How long a publish waits for a sentinel, which may be down.
const SENTINEL_TIMEOUT: Duration = Duration::from_secs(1);

/// The connection settings for a Redis (7 or later) or Valkey server.
///
/// Create a source with [`stream`](Self::stream) and a publisher with [`publisher`](Self::publisher).
///
/// The address must point to the primary, or to its [sentinels](Self::sentinel). Redis Cluster redirections are not
/// followed. With the fixed address of a cluster's node, `build()` rejects a source, and every publish fails.
///
/// # Examples
///
/// ```
/// use inbox_runtime::brokers::redis::Redis;
///
/// let broker = Redis::new("redis://shop:secret@redis.internal:6379");
/// let orders = broker.stream("orders", "billing"); // the stream's key and the consumer group
/// let publisher = broker.publisher();
/// ```
///
/// # Durability
///
/// Redis confirms a write before a replica has it, so a failover can lose the newest entries. The
/// [publisher](super::RedisPublisher#durability) therefore waits for the replicas. In other clients, follow `XADD` with
/// `WAIT`. A power failure also loses recent entries unless you set `appendfsync always`.
///
/// Only the producer can resend lost entries, with their original message ids. Resending others too
/// [moves the source back](crate::guide::sources#moving-a-source-back). Acks can be lost in the same ways. That is
/// harmless, because the entries are redelivered and recognized as duplicates.
///
/// An `allkeys-*` eviction policy can evict a whole stream. `build()` logs a warning if a source's server uses one, or
/// has `appendonly no`, which is Redis's default.
#[derive(Debug, Clone)]
pub struct Redis {
    pub(super) locator: Locator,
    /// The name of the primary, if the address is that of its sentinels.
    pub(super) service: Option<String>,
}

impl Redis {
    /// Creates the settings for the server at `url`, which has the form `redis://user:password@host:port/database`.
    ///
    /// Only the scheme and host are required. Percent-encode special characters in the user and password (`%40` for
    /// `@`).
    ///
    /// The `rediss://` scheme uses [TLS](crate::brokers#tls).
    ///
    /// This does not connect. An invalid URL is reported by [`InboxBuilder::build`](crate::InboxBuilder::build).
    ///
    /// # Examples
    ///
    /// ```
    /// # use inbox_runtime::brokers::redis::Redis;
    /// let broker = Redis::new("redis://localhost");
    /// ```
    pub fn new(url: impl Into<Endpoint>) -> Self {
        let locator = Locator::Fixed(url.into());
        Self {
            locator,
            service: None,
        }
    }

    /// Creates settings that call `provider` for the address and credentials before each connection.
    ///
    /// Use this to rotate credentials without a restart. See [`Endpoint`] for details.
    ///
    /// # Examples
    ///
    /// ```
    /// # use inbox_runtime::brokers::redis::Redis;
    /// # use inbox_runtime::brokers::Endpoint;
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
        Self {
            locator,
            service: None,
        }
    }

    /// Treats the address as a list of sentinels, and connects to the primary that they monitor as `service`.
    ///
    /// Separate the sentinels' URLs with commas, and include their ports. Sources and publishers ask for the primary
    /// whenever they connect, so they follow a failover.
    ///
    /// The first URL has the primary's database, and the credentials for all servers. [`Endpoint::user`] and
    /// [`Endpoint::token`] override them only for the primary, so use those if the sentinels have another password or
    /// none. Both users need `+role`, and the sentinels' also needs `+sentinel|masters`.
    ///
    /// TLS applies to all servers. The primary's certificate must be valid for the address that the sentinels announce.
    ///
    /// # Examples
    ///
    /// ```
    /// # use inbox_runtime::brokers::redis::Redis;
    /// # use inbox_runtime::brokers::Endpoint;
    /// let sentinels = Endpoint::new("redis://a:26379,redis://b:26379,redis://c:26379");
    /// let broker = Redis::new(sentinels.user("shop", "secret")).sentinel("mymaster");
    /// let publisher = broker.publisher();
    /// ```
    #[must_use]
    pub fn sentinel(mut self, service: impl Into<String>) -> Self {
        self.service = Some(service.into());
        self
    }

    /// Returns a name that no failover changes. It includes the service, because sentinels can monitor several.
    pub(super) fn name(&self) -> String {
        match &self.service {
            // A colon would start the list of nodes.
            Some(service) => self
                .locator
                .broker_name(&format!("redis/{}", service.replace(':', "%3A"))),
            None => self.locator.broker_name("redis"),
        }
    }

    pub(super) fn problem(&self) -> Option<String> {
        self.target(self.locator.fixed()?).err()
    }

    /// Opens a connection that does not reconnect. `timeout` limits the wait for each response.
    pub(super) async fn connect(
        &self,
        timeout: Duration,
    ) -> Result<MultiplexedConnection, SourceError> {
        let endpoint = self.locator.endpoint().await?;
        let Target {
            nodes,
            mut server,
            tls,
        } = self.target(&endpoint).map_err(SourceError::new)?;
        let config = AsyncConnectionConfig::new()
            .set_connection_timeout(None)
            .set_response_timeout(Some(timeout));
        let opening = async {
            if let Some(service) = &self.service {
                let finding = find_primary(&nodes, service, server.redis_settings(), tls.as_ref());
                let primary = Box::pin(finding).await?;
                server = server.set_addr(primary);
            }
            open(server, tls.as_ref(), config).await
        };
        let connected = tokio::time::timeout(CONNECT_TIMEOUT, opening)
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

    /// Fails if the sentinels are replacing the primary that `conn` leads to. Unreachable sentinels have no say.
    pub(super) async fn check_primary(
        &self,
        conn: &mut MultiplexedConnection,
    ) -> Result<(), SourceError> {
        let Some(service) = &self.service else {
            return Ok(());
        };
        let info = match redis::cmd("INFO").arg("server").query_async(conn).await {
            Ok(info) => ServerInfo(info),
            Err(error) if is_denied(&error) => return Ok(()),
            Err(error) => return Err(SourceError::new(format!("`INFO` failed: {error}"))),
        };
        let views = self.ask_sentinels(service).await.unwrap_or_default();
        match info.get("run_id").is_some_and(|it| is_replaced(&views, it)) {
            true => Err(SourceError::new(
                "the sentinels are replacing the Redis primary",
            )),
            false => Ok(()),
        }
    }

    async fn ask_sentinels(&self, service: &str) -> Option<Vec<View>> {
        let Target { nodes, tls, .. } = self.target(&self.locator.endpoint().await.ok()?).ok()?;
        let login = nodes.first()?.redis_settings().clone();
        let login = login.set_db(0).set_protocol(ProtocolVersion::RESP2);
        let asking = nodes.into_iter().map(|node| {
            let (node, tls) = (node.set_redis_settings(login.clone()), tls.as_ref());
            tokio::time::timeout(SENTINEL_TIMEOUT, async move {
                let config = AsyncConnectionConfig::new().set_response_timeout(None);
                let mut conn = open(node, tls, config).await?;
                redis::cmd("SENTINEL")
                    .arg("MASTERS")
                    .query_async::<Vec<View>>(&mut conn)
                    .await
            })
        });
        let responses = join_all(asking).await.into_iter();
        let views = responses
            .filter_map(|response| response.ok()?.ok())
            .flatten();
        Some(
            views
                .filter(|view| view.get("name").is_some_and(|it| it == service))
                .collect(),
        )
    }

    fn target(&self, endpoint: &Endpoint) -> Result<Target, String> {
        let nodes = urls(&endpoint.address).into_iter().map(parse);
        let nodes = nodes.collect::<Result<Vec<_>, _>>()?;
        let (([server], _) | ([server, ..], Some(_))) = (&nodes[..], &self.service) else {
            return Err(format!(
                "{} has several Redis servers; pass only the primary, or call `Redis::sentinel` if they are sentinels",
                redacted(&endpoint.address)
            ));
        };
        let has_tls = |node: &ConnectionInfo| matches!(node.addr(), ConnectionAddr::TcpTls { .. });
        let tls = endpoint.encryption(nodes.iter().any(has_tls))?;
        let login = server.redis_settings().clone();
        let login = match &endpoint.credentials {
            Some(Credentials::User(user, password)) => {
                login.set_username(user).set_password(password)
            }
            // The URL's user is the sentinels'.
            Some(Credentials::Token(token)) if self.service.is_some() => {
                login.set_username("default").set_password(token)
            }
            Some(Credentials::Token(token)) => login.set_password(token),
            Some(Credentials::Nats(_)) => return Err(ONLY_NATS.to_owned()),
            None => login,
        };
        let server = server
            .clone()
            // RESP3 responses have different shapes.
            .set_redis_settings(login.set_protocol(ProtocolVersion::RESP2))
            .set_tcp_settings(TcpSettings::default().set_nodelay(true));
        Ok(Target { nodes, server, tls })
    }
}

/// A validated endpoint.
struct Target {
    /// The endpoint's URLs.
    nodes: Vec<ConnectionInfo>,
    /// The first URL, with the primary's credentials.
    server: ConnectionInfo,
    tls: Option<Tls>,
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
    // The TLS of redis 1.8 panics if the program has two rustls providers and no default.
    let stream = tls.connect(host, *port).await?;
    let (connection, driver) =
        MultiplexedConnection::new_with_config(server.redis_settings(), stream, config).await?;
    // The task ends when the last clone of the connection is dropped.
    tokio::spawn(driver);
    Ok(connection)
}

fn parse(url: &str) -> Result<ConnectionInfo, String> {
    check_escaping(url, false)?;
    // An error of redis 1.8 may quote the URL.
    url.parse().map_err(|_| {
        format!(
            "{} is not a valid Redis URL; use `redis://user:password@host:6379`, or `rediss://` with the `tls` \
             feature",
            redacted(url)
        )
    })
}
