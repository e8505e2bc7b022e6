//! The address of a NATS server, its credentials, and connecting to it.

use std::hash::Hash;
use std::time::Duration;

use async_nats::{ConnectError, ConnectErrorKind, ConnectOptions, ServerAddr};
use inbox_core::BoxError;
use inbox_core::adapter::SourceError;
use percent_encoding::percent_decode_str;

use super::connection::{Connection, LastError};
use crate::brokers::endpoint::{Credentials, Endpoint, Locator, check_escaping, redacted};
use crate::brokers::tls::{TLS_REMEDY, Tls};

const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);

const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);

/// An address that always refuses connections.
const NOWHERE: &str = "nats://127.0.0.1:0";

/// The connection settings for a NATS server or cluster with JetStream.
///
/// Create a source with [`consumer`](Self::consumer) and a publisher with [`publisher`](Self::publisher). Each open
/// source and each publisher uses its own connection.
///
/// # Examples
///
/// ```
/// use inbox_runtime::brokers::nats::{ConsumerDeclaration, Nats};
///
/// let broker = Nats::new("nats://shop:secret@nats.internal:4222");
/// let orders = broker
///     .consumer("ORDERS", "billing") // the stream and the JetStream consumer
///     .declare(ConsumerDeclaration::new().filter("orders.placed"));
/// let publisher = broker.publisher();
/// ```
#[derive(Debug, Clone)]
pub struct Nats {
    pub(super) locator: Locator,
    connection_name: Option<String>,
    domain: Option<String>,
    reply_prefix: String,
}

impl Nats {
    /// Creates the settings for the server at `url`, which has the form `nats://user:password@host:port`.
    ///
    /// Separate the servers of a cluster with commas. The credentials of the first URL that has any are used for all of
    /// them. The `tls://` scheme uses [TLS](crate::brokers#tls).
    ///
    /// Percent-encode special characters in the user and password (`%40` for `@`), or pass an [`Endpoint`], which takes
    /// them unescaped. A user without a password is treated as a token.
    ///
    /// This does not parse the URL or connect. An invalid URL is reported by
    /// [`InboxBuilder::build`](crate::InboxBuilder::build).
    ///
    /// # Examples
    ///
    /// ```
    /// # use inbox_runtime::brokers::nats::Nats;
    /// let broker = Nats::new("nats://shop:secret@nats-1:4222,nats://nats-2:4222");
    /// ```
    pub fn new(url: impl Into<Endpoint>) -> Self {
        Self::at(Locator::Fixed(url.into()))
    }

    /// Creates settings that call `provider` for the address and credentials before each connection.
    ///
    /// Use this to rotate credentials without a restart. See [`Endpoint`] for details.
    ///
    /// # Examples
    ///
    /// ```
    /// # use inbox_runtime::brokers::nats::Nats;
    /// # use inbox_runtime::brokers::Endpoint;
    /// let broker = Nats::from_provider(|| async {
    ///     let token = std::fs::read_to_string("/run/secrets/nats-token")?;
    ///     Ok(Endpoint::new("nats://nats.internal:4222").token(token.trim()))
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
            connection_name: None,
            domain: None,
            reply_prefix: "_INBOX".to_owned(),
        }
    }

    /// Sets the name under which the server lists this client's connections. By default, they have no name.
    ///
    /// # Examples
    ///
    /// ```
    /// # use inbox_runtime::brokers::nats::Nats;
    /// let broker = Nats::new("nats://localhost").connection_name("billing");
    /// ```
    #[must_use]
    pub fn connection_name(mut self, name: impl Into<String>) -> Self {
        self.connection_name = Some(name.into());
        self
    }

    /// Sets the JetStream domain that holds the streams. Defaults to the domain of the connected server.
    ///
    /// Set this when you connect to a leaf node and the streams are on the hub, for example.
    ///
    /// # Examples
    ///
    /// ```
    /// # use inbox_runtime::brokers::nats::Nats;
    /// let broker = Nats::new("nats://localhost").domain("hub");
    /// ```
    #[must_use]
    pub fn domain(mut self, domain: impl Into<String>) -> Self {
        self.domain = Some(domain.into());
        self
    }

    /// Sets the prefix of the subjects on which sources and publishers receive replies. Defaults to `_INBOX`.
    ///
    /// Set this if the user may subscribe only to its own subjects. Other NATS clients call it the *inbox prefix*. It
    /// must be a subject without wildcards, or [`InboxBuilder::build`](crate::InboxBuilder::build) fails.
    ///
    /// # Examples
    ///
    /// ```
    /// # use inbox_runtime::brokers::nats::Nats;
    /// // The user may subscribe to `_INBOX_billing.>`.
    /// let broker = Nats::new("nats://billing:secret@localhost").reply_prefix("_INBOX_billing");
    /// ```
    #[must_use]
    pub fn reply_prefix(mut self, prefix: impl Into<String>) -> Self {
        self.reply_prefix = prefix.into();
        self
    }

    /// Returns the settings that determine which stream a name refers to.
    pub(super) fn account(&self) -> impl Hash {
        (&self.locator, &self.domain)
    }

    pub(super) fn problems(&self) -> Vec<String> {
        let endpoint = self.locator.fixed();
        let mut problems =
            Vec::from_iter(endpoint.and_then(|endpoint| Self::target(endpoint).err()));
        if let Some(domain) = &self.domain
            && !is_name(domain)
        {
            problems.push(format!(
                "`{domain}` is not a valid JetStream domain name; change it in `Nats::domain`"
            ));
        }
        let is_reserved = |c: char| "*>".contains(c) || c.is_whitespace() || c.is_control();
        let prefix = &self.reply_prefix;
        if prefix.contains(is_reserved) || prefix.split('.').any(str::is_empty) {
            problems.push(format!(
                "`{prefix}` is not a valid reply prefix; pass a subject without wildcards or a final dot to \
                 `Nats::reply_prefix`, such as `_INBOX_billing`"
            ));
        }
        problems
    }

    fn addresses(urls: &str) -> Result<Vec<ServerAddr>, String> {
        const FORM: &str = "write it as `nats://user:password@host:port`";
        let address = |url: &str| {
            let wrong = |why: &str, remedy: &str| {
                format!("the NATS URL {} {why}; {remedy}", redacted(urls))
            };
            check_escaping(url, false)?;
            // The parser's error could contain the password.
            let address: ServerAddr = url.parse().map_err(|_| wrong("cannot be parsed", FORM))?;
            if !matches!(address.scheme(), "nats" | "tls") {
                return Err(wrong("uses WebSockets, which are not supported", FORM));
            }
            if address.host().is_empty() {
                return Err(wrong("has no host", FORM));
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

    /// Returns the addresses, the client's options with the credentials, and the TLS settings.
    fn target(
        endpoint: &Endpoint,
    ) -> Result<(Vec<ServerAddr>, ConnectOptions, Option<Tls>), String> {
        let addresses = Self::addresses(&endpoint.address)?;
        let tls = endpoint.encryption(addresses.iter().any(ServerAddr::tls_required))?;
        let credentials = endpoint.credentials.clone();
        // async-nats 0.53 ignores credentials in the URL.
        let options = match credentials.or_else(|| Self::url_credentials(&addresses)) {
            Some(Credentials::User(user, password)) => {
                ConnectOptions::with_user_and_password(user, password)
            }
            Some(Credentials::Token(token)) => ConnectOptions::with_token(token),
            Some(Credentials::Nats(contents)) => with_credentials(&contents)?,
            None => ConnectOptions::new(),
        };
        Ok((addresses, options, tls))
    }

    /// Opens a connection that does not reconnect.
    pub(super) async fn connect(&self) -> Result<Connection, SourceError> {
        self.connect_from(0, Duration::MAX).await
    }

    /// Tries the servers in turn, starting with the one at `first`. Each gets an equal share of `limit`, so that a
    /// frozen server cannot use it up.
    pub(super) async fn connect_from(
        &self,
        first: usize,
        limit: Duration,
    ) -> Result<Connection, SourceError> {
        let endpoint = self.locator.endpoint().await?;
        let (mut addresses, options, tls) = Self::target(&endpoint).map_err(SourceError::new)?;
        let servers = addresses.len().max(1);
        addresses.rotate_left(first % servers);
        let share = limit / u32::try_from(servers).unwrap_or(u32::MAX);
        let shown = redacted(&endpoint.address);
        let last_error = LastError::default();
        let mut options = options
            .connection_timeout(CONNECT_TIMEOUT.min(share))
            .request_timeout(Some(REQUEST_TIMEOUT))
            .custom_inbox_prefix(&self.reply_prefix)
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
        options = match &tls {
            #[cfg(feature = "tls")]
            Some(tls) => {
                let config = tls.config().await.map_err(|error| {
                    SourceError::new(format!("failed to connect to NATS at {shown}: {error}"))
                })?;
                options.require_tls(true).tls_client_config(config)
            }
            // If the server requires TLS, async-nats 0.53 panics unless the program has exactly one rustls provider.
            // An unreadable certificate turns that into an error.
            _ => options.add_root_certificates("".into()).tls_optional(),
        };
        if let Some(name) = &self.connection_name {
            options = options.name(name);
        }
        let addresses: Vec<_> = addresses.into_iter().filter_map(without_login).collect();
        let client = options.connect(addresses).await.map_err(|error| {
            SourceError::new(Self::connect_error(&shown, &error, tls.is_some()))
        })?;
        // An automatic reconnect would send stale acks and pull requests. async-nats 0.53 cannot turn it off, but
        // closes if it has no reachable server.
        client.set_server_pool(NOWHERE).await.map_err(|error| {
            SourceError::new(format!("lost the connection to NATS at {shown}: {error}"))
        })?;
        Ok(Connection::new(client, self.domain.as_deref(), last_error))
    }

    /// Explains a failed connect, with a remedy.
    fn connect_error(shown: &str, error: &ConnectError, encrypted: bool) -> String {
        let remedy = match error.kind() {
            ConnectErrorKind::AuthorizationViolation | ConnectErrorKind::Authentication => {
                "check the user and password, the token or the credentials passed to `Nats`"
            }
            _ if encrypted => TLS_REMEDY,
            ConnectErrorKind::Tls => {
                return format!("NATS at {shown} requires TLS; use the `tls://` scheme");
            }
            _ => "check that the server is running, and that the URL has the right host and port",
        };
        format!("failed to connect to NATS at {shown} ({error}); {remedy}")
    }
}

#[cfg(feature = "tls")]
fn with_credentials(contents: &str) -> Result<ConnectOptions, &'static str> {
    // async-nats 0.53 requires a final newline, which secret stores often trim.
    ConnectOptions::with_credentials(&format!("{contents}\n")).map_err(|_| {
        "`Endpoint::nats_credentials` has no valid JWT and seed; pass the contents of a `.creds` file, not its path"
    })
}

#[cfg(not(feature = "tls"))]
fn with_credentials(_contents: &str) -> Result<ConnectOptions, &'static str> {
    Err("`Endpoint::nats_credentials` is not built in; enable the `tls` feature of inbox-runtime")
}

/// Removes the credentials, because async-nats 0.53 logs the addresses that it tries.
fn without_login(address: ServerAddr) -> Option<ServerAddr> {
    let mut url = address.into_inner();
    url.set_password(None).and(url.set_username("")).ok()?;
    ServerAddr::from_url(url).ok()
}

fn unescaped(part: &str) -> String {
    percent_decode_str(part).decode_utf8_lossy().into_owned()
}

/// Returns `true` if `name` is a valid stream, consumer or domain name, which must be a single subject token.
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
            ("", "has no host"),
            ("nats://u:secret@h:port", "cannot be parsed"),
            ("http://u:secret@h", "cannot be parsed"),
            ("ws://u:secret@h", "uses WebSockets"),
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
        assert_eq!(encrypted.is_empty(), cfg!(feature = "tls"));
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
            let addresses = Nats::addresses(&broker.locator.fixed().unwrap().address).unwrap();
            assert!(Nats::url_credentials(&addresses) == expected, "{broker:?}");
        }
    }

    #[tokio::test]
    async fn a_server_that_requires_tls_causes_an_error_not_a_panic() {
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
        assert!(said.contains("use the `tls://` scheme"), "{said}");
        server.await.unwrap();
    }

    #[test]
    fn a_reply_prefix_is_a_subject_without_wildcards() {
        let problems = |prefix| Nats::new("nats://h").reply_prefix(prefix).problems().len();
        assert_eq!(["_INBOX_a", "_INBOX.a/b"].map(problems), [0; 2]);
        assert_eq!(
            ["", "a.", "a.>", "*.a", "a b", "a\r\n"].map(problems),
            [1; 6]
        );
    }

    #[test]
    fn odd_domains_are_rejected() {
        for (domain, right) in [("hub", true), ("", false), ("a.b", false), ("a b", false)] {
            let broker = Nats::new("nats://h").domain(domain);
            assert_eq!(broker.problems().is_empty(), right, "{domain}");
        }
    }
}
