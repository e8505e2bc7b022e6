//! The address of a RabbitMQ server, and connecting to it.

use std::time::Duration;

use inbox_core::{BoxError, SourceError};
use lapin::protocol::{AMQPErrorKind, AMQPHardError, AMQPSoftError};
use lapin::tcp::{AMQPUriTcpExt, AsyncTcpStream, OwnedTLSConfig};
use lapin::uri::AMQPUri;
use lapin::{Connection, ConnectionProperties, ErrorKind};

use super::amqp::{is_soft, reason};
use super::wire;
use crate::brokers::endpoint::{Credentials, Endpoint, Locator, redacted};

/// How long a connection may take to be ready, unless the URL says otherwise (`connection_timeout`, in
/// milliseconds).
const CONNECT_TIMEOUT: Duration = Duration::from_secs(30);

/// A RabbitMQ server (or cluster) and how to connect to it; makes sources and publishers.
///
/// Each open source has a connection of its own, and so has each publisher.
///
/// RabbitMQ has no redelivery window of its own: a message that is acked is gone. What can bring it back (a queue of
/// dead letters that is moved back, a producer that repeats itself) is known to you alone: state it in
/// [`InboxBuilder::redelivery_window`](crate::InboxBuilder::redelivery_window).
///
/// ```
/// use inbox_runtime::brokers::{QueueKind, RabbitMq};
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

impl RabbitMq {
    /// The server at `amqp://user:password@host:port/vhost`.
    ///
    /// Without a path the virtual host is `/`, which a path writes as `/%2f`. Nothing is parsed or connected
    /// here: a wrong URL is among the [`problems`](inbox_core::Source::problems) of the source.
    pub fn new(url: impl Into<Endpoint>) -> Self {
        Self::at(Locator::Fixed(url.into()))
    }

    /// Asks `provider` for address and credentials before each connection; see [`Endpoint`].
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

    /// The heartbeat interval, in whole seconds; a dead server is detected after about two. The shorter of this and the
    /// server's (60 seconds by default) applies.
    #[must_use]
    pub const fn heartbeat(mut self, interval: Duration) -> Self {
        self.heartbeat = Some(interval);
        self
    }

    /// The name under which the server lists the connections, in its management pages and logs.
    #[must_use]
    pub fn connection_name(mut self, name: impl Into<String>) -> Self {
        self.connection_name = Some(name.into());
        self
    }

    pub(super) fn problems(&self) -> Vec<String> {
        let url = self.locator.fixed();
        let mut problems = Vec::from_iter(url.and_then(|url| self.address(url).err()));
        if let Some(interval) = self.heartbeat {
            let whole = interval.subsec_nanos() == 0;
            if !whole || !(1..=u64::from(u16::MAX)).contains(&interval.as_secs()) {
                problems.push(format!(
                    "the RabbitMQ heartbeat {interval:?} is not between 1 and 65535 whole seconds: change it in \
                     `heartbeat`, or leave it to the server"
                ));
            }
        }
        problems
    }

    fn address(&self, url: &str) -> Result<AMQPUri, String> {
        let wrong =
            |why: &str, remedy: &str| format!("the RabbitMQ url {} {why}: {remedy}", redacted(url));
        const FORM: &str = "write it as `amqp://user:password@host:port/vhost`";
        let mut address: AMQPUri = url.parse().map_err(|problem: String| {
            // This error contains the whole URL, with the password.
            if problem.starts_with("Invalid URL") {
                wrong("cannot be parsed", FORM)
            } else {
                wrong(&format!("cannot be parsed ({problem})"), FORM)
            }
        })?;
        // The parser takes a host that it does not understand for `localhost`.
        let host = url.split("://").nth(1).unwrap_or_default();
        let host = host.split(['/', '?', '#']).next().unwrap_or_default();
        let host = host.rsplit('@').next().unwrap_or_default();
        if host.starts_with('[') {
            return Err(wrong(
                "has an IPv6 address as its host, which the AMQP client does not understand",
                "use a host name",
            ));
        }
        if host.is_empty() || host.starts_with(':') || address.authority.host.is_empty() {
            return Err(wrong("names no host", FORM));
        }
        if address.vhost.is_empty() {
            return Err(wrong(
                "ends in `/`, which names a virtual host with an empty name",
                "leave the `/` off or write `/%2f` for the default virtual host, `/name` for another one",
            ));
        }
        if let Some(interval) = self.heartbeat {
            address.query.heartbeat = u16::try_from(interval.as_secs()).ok();
        }
        Ok(address)
    }

    pub(super) async fn connect(&self) -> Result<Connection, SourceError> {
        let endpoint = self.locator.endpoint().await?;
        let mut address = self.address(&endpoint.address).map_err(SourceError::new)?;
        let login = &mut address.authority.userinfo;
        match endpoint.credentials {
            Some(Credentials::User(user, password)) => {
                (login.username, login.password) = (user, password)
            }
            // The server takes the user from the token.
            Some(Credentials::Token(token)) => login.password = token,
            None => {}
        }
        let shown = redacted(&endpoint.address);
        let mut properties = ConnectionProperties::default();
        if let Some(name) = &self.connection_name {
            properties = properties.with_connection_name(name.as_str().into());
        }
        let limit = address
            .query
            .connection_timeout
            .map_or(CONNECT_TIMEOUT, Duration::from_millis);
        let encrypted = address.scheme == lapin::uri::AMQPScheme::AMQPS;
        let connecting = Connection::connector(
            address,
            wire::runtime(),
            // The client itself would wait for a silent host as long as the operating system does.
            async move |address, _| {
                let tls = OwnedTLSConfig::default();
                let runtime = async_rs::Runtime::tokio_current();
                let stream = address.connect_with_config_async(tls.as_ref(), &runtime);
                match tokio::time::timeout(limit, stream).await {
                    // Built without TLS, the client takes `amqps` for `amqp` and would send the password in the
                    // clear.
                    Ok(Ok(AsyncTcpStream::Plain(_))) if encrypted => {
                        Err(std::io::Error::other("the AMQP client is built without TLS").into())
                    }
                    // The guard has to see decrypted frames.
                    Ok(stream) => Ok(AsyncTcpStream::Plain(wire::Guarded::new(stream?))),
                    Err(_) => Err(std::io::Error::from(std::io::ErrorKind::TimedOut).into()),
                }
            },
            properties,
        );
        match tokio::time::timeout(limit, connecting).await {
            Ok(Ok(connection)) => Ok(connection),
            Ok(Err(error)) => Err(SourceError::new(connect_error(&shown, &error, encrypted))),
            Err(_) => Err(SourceError::new(format!(
                "RabbitMQ at {shown} did not answer within {limit:?}: are host and port of the url those of a \
                 RabbitMQ server?"
            ))),
        }
    }
}

/// Explains a failed connect, with a remedy.
fn connect_error(shown: &str, error: &lapin::Error, encrypted: bool) -> String {
    let why = reason(error);
    let remedy = match error.kind() {
        _ if is_soft(error, &AMQPSoftError::ACCESSREFUSED) => {
            "check user and password in the url given to `RabbitMq::new` or by the provider"
        }
        ErrorKind::ProtocolError(error)
            if *error.kind() == AMQPErrorKind::Hard(AMQPHardError::NOTALLOWED) =>
        {
            "check the virtual host in the url given to `RabbitMq::new` or by the provider, and the user's permissions for it"
        }
        _ if encrypted => {
            "check that the server speaks TLS on this port, and that a TLS feature of this crate is switched on"
        }
        _ => {
            "check that the server runs, and host and port in the url given to `RabbitMq::new` or by the provider"
        }
    };
    format!("RabbitMQ at {shown} cannot be connected to ({why}): {remedy}")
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
            ("amqp://u:secret@[::1]:5672", "IPv6"),
            ("amqp://u:secret@h/", "virtual host"),
            ("amqp://u:secret@h?heartbeat=x", "cannot be parsed"),
        ] {
            let problems = RabbitMq::new(url).problems();
            assert_eq!(problems.len(), 1, "{url}: {problems:?}");
            assert!(problems[0].contains(says), "{url}: {problems:?}");
            assert!(!problems[0].contains("secret"), "{url}: {problems:?}");
        }
        for url in [
            "amqp://h",
            "amqp://h/%2f",
            "amqps://u:p@h:1/v?heartbeat=5",
            "amqp://127.0.0.1:5672/v",
        ] {
            assert!(RabbitMq::new(url).problems().is_empty(), "{url}");
        }
    }

    #[test]
    fn odd_heartbeats_are_refused() {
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
