//! The address of a NATS server, its credentials, and connecting to it.

use std::hash::Hash;
use std::time::Duration;

use async_nats::{ConnectErrorKind, ConnectOptions, ServerAddr};
use inbox_core::{BoxError, SourceError};
use percent_encoding::percent_decode_str;

use super::connection::{Connection, LastError};
use crate::brokers::endpoint::{Credentials, Endpoint, Locator, redacted};

const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);

const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);

/// An address that always refuses connections.
const NOWHERE: &str = "nats://127.0.0.1:0";

/// A NATS server (or cluster) with JetStream and how to connect to it; makes sources and publishers.
///
/// Each open source has a connection of its own, and so has each publisher. The feature `nats-tls` lets them be
/// encrypted.
///
/// ```
/// use inbox_runtime::brokers::{ConsumerDeclaration, Nats};
///
/// let broker = Nats::new("nats://shop:secret@nats.internal:4222");
/// let orders = broker
///     .consumer("ORDERS", "billing")
///     .declare(ConsumerDeclaration::new().filter("orders.placed"));
/// let publisher = broker.publisher();
/// ```
#[derive(Debug, Clone)]
pub struct Nats {
    locator: Locator,
    connection_name: Option<String>,
    domain: Option<String>,
}

impl Nats {
    /// The server at `nats://user:password@host:port`, or several of one cluster with `,` between them. With `tls` in
    /// place of `nats` an unencrypted connection is refused.
    ///
    /// Nothing is parsed or connected here: a wrong URL is among the [`problems`](inbox_core::Source::problems) of the
    /// source. What has a meaning in a URL is escaped in user and password (`%40` for `@`). A user without a password is
    /// taken for a token, as NATS has it. Of several servers, the first that has them says user and password for all.
    /// An [`Endpoint`] takes credentials without escaping.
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
            connection_name: None,
            domain: None,
        }
    }

    /// The name under which the server lists the connections.
    #[must_use]
    pub fn connection_name(mut self, name: impl Into<String>) -> Self {
        self.connection_name = Some(name.into());
        self
    }

    /// The JetStream domain that has the streams, where it is not the one of the server that is connected to (a leaf
    /// node of a hub).
    #[must_use]
    pub fn domain(mut self, domain: impl Into<String>) -> Self {
        self.domain = Some(domain.into());
        self
    }

    /// All that decides which stream a name means.
    pub(super) fn account(&self) -> impl Hash {
        (&self.locator, &self.domain)
    }

    pub(super) fn problems(&self) -> Vec<String> {
        let urls = self.locator.fixed();
        let mut problems = Vec::from_iter(urls.and_then(|urls| Self::addresses(urls).err()));
        if let Some(domain) = &self.domain
            && !is_name(domain)
        {
            problems.push(format!(
                "`{domain}` cannot be the name of a JetStream domain: change it in `Nats::domain`"
            ));
        }
        problems
    }

    fn addresses(urls: &str) -> Result<Vec<ServerAddr>, String> {
        const FORM: &str = "write it as `nats://user:password@host:port`";
        let address = |url: &str| {
            let wrong = |why: &str, remedy: &str| {
                format!("the NATS url {} {why}: {remedy}", redacted(urls))
            };
            // The parser's error could contain the password.
            let address: ServerAddr = url.parse().map_err(|_| wrong("cannot be parsed", FORM))?;
            match address.scheme() {
                "nats" => {}
                "tls" if cfg!(feature = "nats-tls") => {}
                "tls" => {
                    return Err(wrong(
                        "asks for encryption",
                        "switch the feature `nats-tls` of inbox-runtime on",
                    ));
                }
                _ => return Err(wrong("is for web sockets, which are not supported", FORM)),
            }
            if address.host().is_empty() {
                return Err(wrong("names no host", FORM));
            }
            Ok(address)
        };
        urls.split(',').map(str::trim).map(address).collect()
    }

    fn url_credentials(addresses: &[ServerAddr]) -> Option<Credentials> {
        let user = addresses.iter().find(|address| address.has_user_pass())?;
        let name = unescaped(user.username()?);
        Some(match user.password() {
            Some(password) => Credentials::User(name, unescaped(password)),
            None => Credentials::Token(name),
        })
    }

    /// Opens a connection that does not reconnect.
    pub(super) async fn connect(&self) -> Result<Connection, SourceError> {
        let endpoint = self.locator.endpoint().await?;
        let addresses = Self::addresses(&endpoint.address).map_err(SourceError::new)?;
        let shown = redacted(&endpoint.address);
        let last_error = LastError::default();
        let mut options = ConnectOptions::new()
            .connection_timeout(CONNECT_TIMEOUT)
            .request_timeout(Some(REQUEST_TIMEOUT))
            .retain_servers_order()
            .ignore_discovered_servers()
            .max_reconnects(addresses.len())
            .event_callback({
                let last_error = last_error.clone();
                move |event| {
                    last_error.record(&event);
                    std::future::ready(())
                }
            });
        if !cfg!(feature = "nats-tls") {
            // Without TLS support the client panics if the server requires TLS. An unreadable certificate turns that
            // into an error.
            options = options.add_root_certificates("".into());
        }
        // The client itself does not look for them in the URL.
        options = match endpoint
            .credentials
            .or_else(|| Self::url_credentials(&addresses))
        {
            Some(Credentials::User(user, password)) => options.user_and_password(user, password),
            Some(Credentials::Token(token)) => options.token(token),
            None => options,
        };
        if let Some(name) = &self.connection_name {
            options = options.name(name);
        }
        let addresses: Vec<_> = addresses.into_iter().filter_map(without_login).collect();
        let client = options
            .connect(addresses)
            .await
            .map_err(|error| SourceError::new(Self::connect_error(&shown, error.kind(), &error)))?;
        // A silent reconnect would send stale acks and pull requests. With no server to go to, the client ends instead.
        client
            .set_server_pool(NOWHERE)
            .await
            .map_err(|error| SourceError::new(format!("NATS at {shown} was lost ({error})")))?;
        Ok(Connection::new(client, self.domain.as_deref(), last_error))
    }

    /// Explains a failed connect, with a remedy.
    fn connect_error(shown: &str, kind: ConnectErrorKind, error: &dyn std::error::Error) -> String {
        let remedy = match kind {
            ConnectErrorKind::AuthorizationViolation | ConnectErrorKind::Authentication => {
                "check user and password, or the token, given to `Nats`"
            }
            ConnectErrorKind::Tls if cfg!(feature = "nats-tls") => {
                "check the server's certificate, and that it speaks TLS on this port"
            }
            ConnectErrorKind::Tls => {
                "it wants encryption: switch the feature `nats-tls` of inbox-runtime on"
            }
            _ => {
                "check that the server runs, and host and port in the url given to `Nats::new` or by the provider"
            }
        };
        format!("NATS at {shown} cannot be connected to ({error}): {remedy}")
    }
}

/// The client logs the addresses that it tries.
fn without_login(address: ServerAddr) -> Option<ServerAddr> {
    let mut url = address.into_inner();
    url.set_password(None).and(url.set_username("")).ok()?;
    ServerAddr::from_url(url).ok()
}

fn unescaped(part: &str) -> String {
    percent_decode_str(part).decode_utf8_lossy().into_owned()
}

/// Whether it can be a token of a subject: a name of a stream, a consumer or a domain.
pub(super) fn is_name(name: &str) -> bool {
    !name.is_empty()
        && !name.contains(['.', '*', '>', '/', '\\'])
        && !name.contains(|c: char| c.is_whitespace() || c.is_control())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn wrong_urls_are_named_without_their_password() {
        for (url, says) in [
            ("", "names no host"),
            ("nats://u:secret@h:port", "cannot be parsed"),
            ("http://u:secret@h", "cannot be parsed"),
            ("ws://u:secret@h", "web sockets"),
            ("nats://h,nats://u:secret@h:port", "***@h:port`"),
        ] {
            let problems = Nats::new(url).problems();
            assert_eq!(problems.len(), 1, "{url}: {problems:?}");
            assert!(problems[0].contains(says), "{url}: {problems:?}");
            assert!(!problems[0].contains("secret"), "{url}: {problems:?}");
        }
        for url in [
            "nats://h",
            "h",
            "nats://u:p@h:1",
            "nats://a:1, nats://b:2",
            "nats://[::1]:4222",
        ] {
            assert!(Nats::new(url).problems().is_empty(), "{url}");
        }
        let encrypted = Nats::new("tls://h").problems();
        assert_eq!(encrypted.is_empty(), cfg!(feature = "nats-tls"));
    }

    #[test]
    fn no_secret_is_ever_shown() {
        let endpoint = Endpoint::new("nats://u:secret@h:1,nats://secret@g:1,secret@f");
        let broker = Nats::new(endpoint.user("u", "secret"));
        let shown = format!("{broker:?} {:?}", broker.consumer("S", "c"));
        assert!(!shown.contains("secret"), "{shown}");
    }

    #[test]
    fn credentials_are_read_from_the_url() {
        let user = |user: &str, password: &str| {
            Some(Credentials::User(user.to_owned(), password.to_owned()))
        };
        let token = |token: &str| Some(Credentials::Token(token.to_owned()));
        for (broker, expected) in [
            (Nats::new("nats://h"), None),
            (Nats::new("nats://u:p@h"), user("u", "p")),
            (Nats::new("nats://h,nats://u:p@g"), user("u", "p")),
            (
                Nats::new("nats://u%40x:%c3%a4%2F%zz@h"),
                user("u@x", "ä/%zz"),
            ),
            (Nats::new("nats://s3cret@h"), token("s3cret")),
        ] {
            let addresses = Nats::addresses(broker.locator.fixed().unwrap()).unwrap();
            assert!(Nats::url_credentials(&addresses) == expected, "{broker:?}");
        }
    }

    #[tokio::test]
    async fn a_server_that_wants_encryption_is_an_error_and_no_panic() {
        use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let broker = Nats::new(format!("nats://{}", listener.local_addr().unwrap()));
        let server = tokio::spawn(async move {
            let (mut stream, _) = listener.accept().await.unwrap();
            let info = b"INFO {\"tls_required\":true,\"max_payload\":1024}\r\n";
            stream.write_all(info).await.unwrap();
            let mut hello = [0; 1];
            let _ = stream.read(&mut hello).await;
        });
        let Err(error) = broker.connect().await else {
            panic!("connected without encryption");
        };
        let said = error.to_string();
        let built = if cfg!(feature = "nats-tls") {
            "cannot be connected to"
        } else {
            "feature `nats-tls`"
        };
        assert!(said.contains(built), "{said}");
        server.await.unwrap();
    }

    #[test]
    fn odd_domains_are_refused() {
        for (domain, right) in [("hub", true), ("", false), ("a.b", false), ("a b", false)] {
            let broker = Nats::new("nats://h").domain(domain);
            assert_eq!(broker.problems().is_empty(), right, "{domain}");
        }
    }
}
