//! The address of a RabbitMQ server, and connecting to it.

use std::time::Duration;

use futures_util::stream::{FuturesUnordered, StreamExt as _};
use inbox_core::BoxError;
use inbox_core::adapter::SourceError;
use lapin::protocol::{AMQPErrorKind, AMQPHardError, AMQPSoftError};
use lapin::tcp::{AMQPUriTcpExt as _, AsyncTcpStream};
use lapin::uri::{AMQPScheme, AMQPUri};
use lapin::{Connection, ConnectionProperties, ErrorKind};
use tokio_util::compat::TokioAsyncReadCompatExt as _;

use super::amqp::{is_soft, reason};
use super::wire;
use crate::brokers::endpoint::{
    Credentials, Endpoint, Locator, ONLY_NATS, check_escaping, redacted, urls,
};
use crate::brokers::tls::{TLS_REMEDY, Tls};

/// Applies unless the URL sets `connection_timeout`, in milliseconds.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(30);

/// How long a node has to accept a connection before the next one is also tried.
const HEAD_START: Duration = Duration::from_secs(1);

/// With the server's default of 60, a frozen node would stall its clients for two minutes.
const HEARTBEAT_SECS: u16 = 10;

/// The connection settings for a RabbitMQ server or cluster, used to create sources and publishers.
///
/// Each open source and each publisher has its own connection.
///
/// RabbitMQ deletes a message when it is acked, so it never redelivers an acked message. A duplicate can still arrive
/// later, for example when a producer retries or an operator moves messages back from a dead letter queue. Declare how
/// late that can happen with [`SourceConfig::redelivery_window`](crate::SourceConfig::redelivery_window).
///
/// # Examples
///
/// ```
/// use inbox_runtime::brokers::rabbitmq::{QueueKind, RabbitMq};
///
/// let broker = RabbitMq::new("amqp://shop:secret@rabbit.internal:5672/%2f");
/// let orders = broker.queue("orders").declare(QueueKind::Quorum);
/// let publisher = broker.publisher();
/// ```
#[derive(Debug, Clone)]
pub struct RabbitMq {
    pub(super) locator: Locator,
    heartbeat: Option<Duration>,
    connection_name: Option<String>,
}

/// One URL of a list, with its credentials applied.
struct Node {
    address: AMQPUri,
    tls: Option<Tls>,
    /// The URL without secrets.
    shown: String,
}

/// A connection to one node.
pub(super) struct Connected {
    pub(super) connection: Connection,
    /// `None` if the node has not stated it.
    pub(super) major_version: Option<u32>,
}

impl RabbitMq {
    /// Creates the settings for the server at `url`, which has the form `amqp://user:password@host:port/vhost`.
    ///
    /// If the URL has no path, the virtual host is `/`. To select that one explicitly, write `/%2f`. The `amqps://`
    /// scheme uses [TLS](crate::brokers#tls).
    ///
    /// For a cluster, separate the nodes' URLs with commas. Each connection tries them in order, and moves on when a
    /// node fails or has not responded for a second. The URLs must have the same scheme and virtual host. A URL without
    /// credentials uses those of the first URL that has any.
    ///
    /// This does not parse the URL or connect. If a source or a relay has an invalid URL,
    /// [`InboxBuilder::build`](crate::InboxBuilder::build) fails.
    ///
    /// # Examples
    ///
    /// ```
    /// # use inbox_runtime::brokers::rabbitmq::RabbitMq;
    /// let cluster = RabbitMq::new("amqp://shop:secret@rabbit-1/shop,amqp://rabbit-2/shop");
    /// ```
    pub fn new(url: impl Into<Endpoint>) -> Self {
        Self::at(Locator::Fixed(url.into()))
    }

    /// Creates the settings for a server whose address and credentials come from `provider`.
    ///
    /// The provider is called before each new connection. See [`Endpoint`] for how its errors are handled.
    ///
    /// # Examples
    ///
    /// ```
    /// # use inbox_runtime::brokers::rabbitmq::RabbitMq;
    /// # use inbox_runtime::brokers::Endpoint;
    /// let broker = RabbitMq::from_provider(|| async {
    ///     let password = std::fs::read_to_string("/run/secrets/rabbitmq")?;
    ///     Ok(Endpoint::new("amqp://rabbit.internal").user("billing", password.trim()))
    /// });
    /// ```
    pub fn from_provider<F>(provider: impl Fn() -> F + Send + Sync + 'static) -> Self
    where
        F: Future<Output = Result<Endpoint, BoxError>> + Send + 'static,
    {
        Self::at(Locator::provided(provider))
    }

    fn at(locator: Locator) -> Self {
        Self {
            locator,
            heartbeat: None,
            connection_name: None,
        }
    }

    /// Sets the heartbeat interval, which must be a whole number of seconds from 1 to 65535.
    ///
    /// Defaults to the URL's `heartbeat` parameter, or else to 10 seconds. A dead server is detected after about two
    /// intervals. The connection uses the shorter of this value and the server's, which defaults to 60 seconds.
    ///
    /// # Examples
    ///
    /// ```
    /// # use std::time::Duration;
    /// # use inbox_runtime::brokers::rabbitmq::RabbitMq;
    /// let broker = RabbitMq::new("amqp://localhost").heartbeat(Duration::from_secs(30));
    /// ```
    #[must_use]
    pub const fn heartbeat(mut self, interval: Duration) -> Self {
        self.heartbeat = Some(interval);
        self
    }

    /// Sets the connection name that appears in the server's management UI and logs. By default, there is none.
    ///
    /// # Examples
    ///
    /// ```
    /// # use inbox_runtime::brokers::rabbitmq::RabbitMq;
    /// let broker = RabbitMq::new("amqp://localhost").connection_name("billing");
    /// ```
    #[must_use]
    pub fn connection_name(mut self, name: impl Into<String>) -> Self {
        self.connection_name = Some(name.into());
        self
    }

    pub(super) fn problems(&self) -> Vec<String> {
        let endpoint = self.locator.fixed();
        let mut problems = Vec::from_iter(endpoint.and_then(|endpoint| self.nodes(endpoint).err()));
        if let Some(interval) = self.heartbeat {
            let whole = interval.subsec_nanos() == 0;
            if !whole || !(1..=u64::from(u16::MAX)).contains(&interval.as_secs()) {
                problems.push(format!(
                    "the RabbitMQ heartbeat {interval:?} is not a whole number of seconds from 1 to 65535: change it \
                     in `heartbeat`, or remove it to use the default"
                ));
            }
        }
        problems
    }

    fn address(&self, url: &str) -> Result<AMQPUri, String> {
        let wrong =
            |why: &str, remedy: &str| format!("the RabbitMQ URL {} {why}: {remedy}", redacted(url));
        const FORM: &str = "write it as `amqp://user:password@host:port/vhost`";
        check_escaping(url, true)?;
        if url
            .rsplit('@')
            .next()
            .is_some_and(|place| place.contains(','))
        {
            return Err(wrong(
                "has a comma that no URL follows",
                "write a whole URL for each node, or `%2C` for a comma in the virtual host",
            ));
        }
        let mut address: AMQPUri = url
            .parse()
            .map_err(|problem| wrong(&format!("cannot be parsed ({problem})"), FORM))?;
        // lapin 4.13 silently replaces a missing host with `localhost`.
        let host = url.split("://").nth(1).unwrap_or_default();
        let host = host.split(['/', '?', '#']).next().unwrap_or_default();
        let host = host.rsplit('@').next().unwrap_or_default();
        if host.is_empty() || host.starts_with(':') || address.authority.host.is_empty() {
            return Err(wrong("has no host", FORM));
        }
        if address.vhost.is_empty() {
            return Err(wrong(
                "ends in `/`, which selects a virtual host with an empty name",
                "remove the `/` or write `/%2f` for the default virtual host, or write `/name` for another one",
            ));
        }
        if let Some(interval) = self.heartbeat {
            address.query.heartbeat = u16::try_from(interval.as_secs()).ok();
        }
        address.query.heartbeat.get_or_insert(HEARTBEAT_SECS);
        Ok(address)
    }

    fn node(&self, url: &str, endpoint: &Endpoint) -> Result<Node, String> {
        let mut address = self.address(url)?;
        let login = &mut address.authority.userinfo;
        let mut own_first = std::iter::once(url).chain(urls(&endpoint.address));
        if let Some(with_login) = own_first.find(|url| url.contains('@')) {
            *login = self.address(with_login)?.authority.userinfo;
        }
        match endpoint.credentials.clone() {
            Some(Credentials::User(user, password)) => {
                (login.username, login.password) = (user, password)
            }
            // The server takes the user from the token.
            Some(Credentials::Token(token)) => login.password = token,
            Some(Credentials::Nats(_)) => return Err(ONLY_NATS.to_owned()),
            None => {}
        }
        Ok(Node {
            tls: endpoint.encryption(address.scheme == AMQPScheme::AMQPS)?,
            address,
            shown: redacted(url),
        })
    }

    fn nodes(&self, endpoint: &Endpoint) -> Result<Vec<Node>, String> {
        let nodes = urls(&endpoint.address)
            .into_iter()
            .map(|url| self.node(url, endpoint));
        let nodes = nodes.collect::<Result<Vec<_>, _>>()?;
        // A failover must not lead to other queues, or turn off encryption.
        for (one, next) in nodes.iter().zip(nodes.iter().skip(1)) {
            if one.address.vhost != next.address.vhost || one.address.scheme != next.address.scheme
            {
                return Err(format!(
                    "the RabbitMQ URLs {} and {} differ in their scheme or virtual host: use the same for every node",
                    one.shown, next.shown
                ));
            }
        }
        Ok(nodes)
    }

    /// Tries the nodes in order. The attempts overlap, so that a frozen node cannot use up the caller's timeout.
    pub(super) async fn connect(&self) -> Result<Connected, SourceError> {
        let endpoint = self.locator.endpoint().await?;
        let mut untried = self.nodes(&endpoint).map_err(SourceError::new)?.into_iter();
        let (mut attempts, mut failures) = (FuturesUnordered::new(), Vec::new());
        loop {
            attempts.extend(untried.next().map(|node| self.connect_to(node)));
            match tokio::time::timeout(HEAD_START, attempts.next()).await {
                Ok(Some(Ok(connected))) => return Ok(connected),
                Ok(Some(Err(failure))) => failures.push(failure),
                Ok(None) => return Err(SourceError::new(failures.join("; "))),
                Err(_still_connecting) => {}
            }
        }
    }

    async fn connect_to(&self, node: Node) -> Result<Connected, String> {
        let Node {
            address,
            tls,
            shown,
        } = node;
        let mut properties = ConnectionProperties::default();
        if let Some(name) = &self.connection_name {
            properties = properties.with_connection_name(name.as_str().into());
        }
        let limit = address
            .query
            .connection_timeout
            .map_or(CONNECT_TIMEOUT, Duration::from_millis);
        let encrypted = tls.is_some();
        let version = wire::ServerVersion::default();
        let of_stream = version.clone();
        let connecting = Connection::connector(
            address,
            wire::runtime(),
            // Without a timeout, lapin 4.13 waits for an unresponsive host as long as the operating system does.
            async move |address, _| {
                match tokio::time::timeout(limit, open(&address, tls.as_ref())).await {
                    // The guard has to see decrypted frames.
                    Ok(stream) => {
                        let guarded = wire::Guarded::new(stream?, of_stream.clone());
                        Ok(AsyncTcpStream::Plain(guarded))
                    }
                    Err(_) => Err(std::io::Error::from(std::io::ErrorKind::TimedOut).into()),
                }
            },
            properties,
        );
        match tokio::time::timeout(limit, connecting).await {
            Ok(Ok(connection)) => Ok(Connected {
                connection,
                major_version: version.major(),
            }),
            Ok(Err(error)) => Err(connect_error(&shown, &error, encrypted)),
            Err(_) => Err(format!(
                "RabbitMQ at {shown} did not respond within {limit:?}: check the host and port in the URL"
            )),
        }
    }
}

async fn open(address: &AMQPUri, tls: Option<&Tls>) -> std::io::Result<Box<dyn wire::Socket>> {
    let (host, port) = (&address.authority.host, address.authority.port);
    let runtime = async_rs::Runtime::tokio_current();
    Ok(match tls {
        Some(tls) => Box::new(tls.connect(host, port).await?.compat()),
        None => Box::new(address.connect_async(&runtime).await?),
    })
}

/// Explains a connection failure, with a remedy.
fn connect_error(shown: &str, error: &lapin::Error, encrypted: bool) -> String {
    let why = reason(error);
    let remedy = match error.kind() {
        _ if is_soft(error, &AMQPSoftError::ACCESSREFUSED) => {
            "check the user and password passed to `RabbitMq::new` or returned by the provider"
        }
        ErrorKind::ProtocolError(error)
            if *error.kind() == AMQPErrorKind::Hard(AMQPHardError::NOTALLOWED) =>
        {
            "check the virtual host passed to `RabbitMq::new` or returned by the provider, and the user's permissions \
             for it"
        }
        _ if encrypted => TLS_REMEDY,
        _ => {
            "check that the server is running, and the host and port passed to `RabbitMq::new` or returned by the \
             provider"
        }
    };
    format!("cannot connect to RabbitMQ at {shown} ({why}): {remedy}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_password_is_ever_shown() {
        let broker = RabbitMq::new("amqp://u:secret@h:1/v");
        assert!(!format!("{broker:?} {:?}", broker.queue("q")).contains("secret"));
    }

    #[test]
    fn wrong_urls_are_named_without_their_password() {
        for (url, says) in [
            ("", "cannot be parsed"),
            ("localhost", "cannot be parsed"),
            ("amqp:u:secret@h", "cannot be parsed"),
            ("http://u:secret@h", "http"),
            ("amqp://u:secret@h:port", "port"),
            ("amqp://u:secret", "port"),
            ("amqp://u:secret@/v", "host"),
            ("amqp://", "host"),
            ("amqp://u:secret@h/", "virtual host"),
            ("amqp://u:secret@h?heartbeat=x", "cannot be parsed"),
            ("amqp://u:secret@a,b", "a whole URL for each node"),
            ("amqp://u:secret@a/v,b/v", "a whole URL for each node"),
            ("amqp://u:secret@a,amqp://u:secret", "port"),
            ("amqp://u:secret@a,amqp://u:secret@b/v", "differ"),
        ] {
            let problems = RabbitMq::new(url).problems();
            assert_eq!(problems.len(), 1, "{url}: {problems:?}");
            assert!(problems[0].contains(says), "{url}: {problems:?}");
            assert!(!problems[0].contains("secret"), "{url}: {problems:?}");
        }
        for url in [
            "amqp://h",
            "amqp://h/%2f",
            "amqp://u:p@h:1/v?heartbeat=5",
            "amqp://127.0.0.1:5672/v",
            "amqp://u:p@[::1]:5672",
            "amqp://u:p,q@a/%2f, amqp://b",
        ] {
            assert!(RabbitMq::new(url).problems().is_empty(), "{url}");
        }
        let encrypted = RabbitMq::new("amqps://h").problems();
        assert_eq!(encrypted.is_empty(), cfg!(feature = "tls"));
    }

    #[test]
    fn a_node_has_defaults_for_the_login_and_heartbeat() {
        let list = "amqp://a,amqp://u:first@b?heartbeat=30,amqp://u:own@c";
        let nodes = RabbitMq::new(list).nodes(&list.into()).unwrap();
        let settings = nodes.iter().map(|Node { address, .. }| {
            (
                &*address.authority.userinfo.password,
                address.query.heartbeat,
            )
        });
        let expected = [("first", Some(10)), ("first", Some(30)), ("own", Some(10))];
        assert_eq!(Vec::from_iter(settings), expected);
    }

    #[test]
    fn odd_heartbeats_are_rejected() {
        for (interval, right) in [
            (Duration::ZERO, false),
            (Duration::from_millis(1500), false),
            (Duration::from_secs(70_000), false),
            (Duration::from_secs(10), true),
        ] {
            let broker = RabbitMq::new("amqp://h").heartbeat(interval);
            assert_eq!(broker.problems().is_empty(), right, "{interval:?}");
        }
        let broker = RabbitMq::new("amqp://h").heartbeat(Duration::from_secs(7));
        assert_eq!(
            broker
                .address("amqp://h?heartbeat=30")
                .unwrap()
                .query
                .heartbeat,
            Some(7)
        );
    }
}
